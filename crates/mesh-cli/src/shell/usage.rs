//! Help output and argument errors.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{ColorChoice, ValueEnum as _};

use super::{Exit, Failure, OutputOptions, Shell};

/// Prints clap's help, version or error in the format that the arguments select.
pub(crate) fn report(error: &clap::Error) -> ExitCode {
    let mut shell = Shell::new(output_options(std::env::args_os()));
    let text = error.render();
    let result = match error.kind() {
        _ if !error.use_stderr() => shell.print_raw(text.ansi().to_string().as_bytes()),
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand if shell.is_json() => {
            Err(Failure::new("missing command", "use --help to list the commands"))
        }
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            shell.write_stderr(&text.ansi().to_string());
            Ok(Exit::Error)
        }
        _ => Err(failure(&text.to_string())),
    };
    shell.finish(result)
}

/// The commands whose `--url` accepts a login, and never prints it.
const URL_COMMANDS: [&str; 6] = ["console", "consumer", "dlq", "event", "status", "tool"];

/// Reports any other argument that is a URL with a login. The password would otherwise appear in
/// error messages, logs or file names.
pub(crate) fn reject_logins() -> Option<ExitCode> {
    let arguments = std::env::args_os().map(|argument| argument.to_string_lossy().into_owned());
    let url = without_broker_url(arguments.collect()).into_iter().find(|argument| {
        // The prefix is the scheme, possibly after `--option=`. MXURI errors omit the login.
        argument.split_once("://").is_some_and(|(prefix, rest)| {
            let is_scheme = prefix.chars().all(|c| c.is_alphanumeric() || "+-.=".contains(c));
            is_scheme && prefix != "matrix" && rest.contains('@')
        })
    })?;
    let hint = "remove the login from the URL, or pass the path of a credential file";
    let failure = Failure::new("expected a path, or a URL without a user or password", hint);
    let shell = Shell::new(output_options(std::env::args_os()));
    Some(shell.finish(Err(failure.with_location(url))))
}

/// Removes the value of `--url` if the command is one of [`URL_COMMANDS`].
fn without_broker_url(mut arguments: Vec<String>) -> Vec<String> {
    let is_global =
        |word: &str| word.starts_with('-') || ColorChoice::from_str(word, false).is_ok();
    let command = arguments.iter().skip(1).find(|word| !is_global(word));
    if !command.is_some_and(|command| URL_COMMANDS.contains(&command.as_str())) {
        return arguments;
    }
    let mut pairs = arguments.windows(2).take_while(|pair| pair[0] != "--");
    if let Some(index) = pairs.position(|pair| pair[0] == "--url" || pair[1].starts_with("--url="))
    {
        arguments.remove(index + 1);
    }
    arguments
}

/// Extracts `--json` and `--color` from arguments that clap may have rejected.
fn output_options(arguments: impl IntoIterator<Item = OsString>) -> OutputOptions {
    let mut options = OutputOptions::default();
    let mut previous = OsString::new();
    for argument in arguments.into_iter().take_while(|argument| argument != "--") {
        let text = argument.to_str().unwrap_or_default();
        let color = if previous == "--color" { Some(text) } else { text.strip_prefix("--color=") };
        options.color =
            color.and_then(|name| ColorChoice::from_str(name, false).ok()).unwrap_or(options.color);
        options.json |= text == "--json";
        previous = argument;
    }
    options
}

/// Converts clap's message to a [`Failure`], with its tips and usage line as hints.
fn failure(text: &str) -> Failure {
    let message = text.strip_prefix("error: ").unwrap_or(text).lines().map(str::trim);
    let message: Vec<_> = message.take_while(|line| !line.is_empty()).collect();
    let tips = text.lines().filter_map(|line| line.trim_start().strip_prefix("tip: "));
    let help = match text.lines().find_map(|line| line.strip_prefix("Usage: ")) {
        Some(usage) => format!("usage: {usage}; use --help for details"),
        None => "use --help for details".to_owned(),
    };
    Failure {
        error: message.join(" "),
        at: None,
        hints: tips.map(str::to_owned).chain([help]).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_options_are_found_in_invalid_arguments() {
        for (line, expected) in [
            ("mesh unknown --color never --json", (true, ColorChoice::Never)),
            ("mesh --color=always unknown", (false, ColorChoice::Always)),
            ("mesh --color sometimes", (false, ColorChoice::Auto)),
            ("mesh check -- --json --color=always", (false, ColorChoice::Auto)),
        ] {
            let options = output_options(line.split(' ').map(Into::into));
            assert_eq!((options.json, options.color), expected, "{line}");
        }
    }
}
