use std::fmt;
use std::path::{Path, PathBuf};

use mesh_core::manifest::MAX_FILE_BYTES;
use serde::Serialize;

use super::Config;
use super::parse::parse;
use super::problem::Problem;
use crate::shell::snippet::{Mark, render};
use crate::shell::style::ERROR;
use crate::shell::{Answer, Failure, input};

/// A gateway's file that is in order.
#[derive(Debug, Clone)]
pub(crate) struct GatewayFile {
    pub(crate) config: Config,
    /// What it was when it was read, to know a change by.
    pub(crate) bytes: Vec<u8>,
    folder: PathBuf,
}

/// What is wrong in one.
#[derive(Debug, Serialize)]
pub(crate) struct Mistakes {
    good: bool,
    file: String,
    problems: Vec<Problem>,
    #[serde(skip)]
    text: String,
}

/// Reads a gateway's file.
///
/// # Errors
/// A failure where it can't be read, its mistakes where it can.
pub(crate) fn read(path: &Path) -> Result<Result<GatewayFile, Mistakes>, Failure> {
    let bytes = input::bytes(path, MAX_FILE_BYTES)?;
    let name = input::name(path);
    let Ok(text) = String::from_utf8(bytes) else {
        return Err(Failure::new("not UTF-8", "save it as UTF-8").at(name));
    };
    Ok(match parse(&text) {
        Ok(config) => Ok(GatewayFile {
            config,
            folder: path.parent().unwrap_or(Path::new("")).to_owned(),
            bytes: text.into_bytes(),
        }),
        Err(problems) => Err(Mistakes { good: false, file: name, problems, text }),
    })
}

impl GatewayFile {
    /// A file that is named in it.
    pub(crate) fn path(&self, named: &Path) -> PathBuf {
        self.folder.join(named)
    }
}

impl Answer for Mistakes {
    const SCHEMA: &'static str = "mesh.federation.config/1";
}

impl fmt::Display for Mistakes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for problem in &self.problems {
            writeln!(f, "{}\n", problem.shown(&self.file, &self.text))?;
        }
        let count = match self.problems.len() {
            1 => "1 mistake".to_owned(),
            several => format!("{several} mistakes"),
        };
        writeln!(f, "{ERROR}not good{ERROR:#}: {count}")
    }
}

impl Problem {
    /// As a compiler shows it.
    fn shown(&self, file: &str, text: &str) -> String {
        render(&Mark {
            is_error: true,
            code: self.code,
            what: &self.message,
            file,
            line: self.line,
            column: self.column,
            text: Some(text),
            span: self.span.clone(),
            label: "",
            hint: &self.hint,
        })
    }
}
