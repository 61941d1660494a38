//! Builds `mesh` once for this machine's platform, and packages it as an archive, a Python wheel and
//! an npm package.

use std::env::{self, consts};
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Result;
use crate::process::{command, output, path_with, root, run};

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The oldest systems on which the binary runs.
const GLIBC: &str = "2.28";
const MACOS: &str = "11.0";
const THIRD_PARTY_LICENCES: &str = "THIRD-PARTY-LICENSES.txt";

/// The shells, and where each looks for completions below an installation prefix.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/mesh"),
    ("fish", "share/fish/vendor_completions.d/mesh.fish"),
    ("zsh", "share/zsh/site-functions/_mesh"),
];

/// This machine's platform, as each ecosystem names it.
struct Platform {
    target: String,
    wheel_tag: String,
    npm_os: &'static str,
    npm_cpu: &'static str,
}

impl Platform {
    fn current() -> Result<Self> {
        let arch = consts::ARCH;
        let (npm_cpu, apple_arch) = match arch {
            "x86_64" => ("x64", "x86_64"),
            "aarch64" => ("arm64", "arm64"),
            _ => return Err(format!("cannot package for {arch}; use x86_64 or aarch64").into()),
        };
        let (system, wheel_tag, npm_os) = match consts::OS {
            "linux" => ("unknown-linux-gnu", format!("manylinux_{GLIBC}_{arch}"), "linux"),
            "macos" => ("apple-darwin", format!("macosx_{MACOS}_{apple_arch}"), "darwin"),
            os => return Err(format!("cannot package for {os}; use Linux or macOS").into()),
        };
        let wheel_tag = wheel_tag.replace('.', "_");
        Ok(Self { target: format!("{arch}-{system}"), wheel_tag, npm_os, npm_cpu })
    }
}

struct Packager {
    platform: Platform,
    /// `PATH` with the Python packaging tools first.
    path: OsString,
    /// Where the packages are assembled.
    staging: PathBuf,
    /// Where the finished files go.
    out: PathBuf,
}

/// Replaces `target/dist` with the release's files and their checksums.
pub(crate) fn dist() -> Result {
    // The build takes long, so a missing program must be noticed first.
    run(&mut command("npm", "--version"))?;
    let packager = Packager {
        platform: Platform::current()?,
        path: install_python_tools()?,
        staging: empty_directory("target/tmp/dist")?,
        out: empty_directory("target/dist")?,
    };
    packager.collect_licences()?;
    let binary = packager.build()?;
    packager.archive(&binary)?;
    packager.wheel(&binary)?;
    packager.npm_packages(&binary)?;
    packager.checksums()
}

impl Packager {
    /// Returns the path of the binary.
    fn build(&self) -> Result<PathBuf> {
        let target = &self.platform.target;
        // Zig links against an older glibc than this machine's.
        let build = if consts::OS == "linux" {
            format!("zigbuild --target {target}.{GLIBC}")
        } else {
            format!("build --target {target}")
        };
        // Apart from stripping, these are the settings that the benchmarks measure.
        let options = "--locked --release -p mesh-cli --config profile.release.strip=true";
        let mut cargo = self.command(env!("CARGO"), &format!("{build} {options}"));
        run(cargo.env("MACOSX_DEPLOYMENT_TARGET", MACOS))?;
        let target_directory = env::current_exe()?.with_file_name("..");
        Ok(target_directory.join(target).join("release/mesh"))
    }

    fn collect_licences(&self) -> Result {
        let mut script = self.command("python", "-X utf8 xtask/dist/licenses.py");
        write(&self.staging.join(THIRD_PARTY_LICENCES), &output(script.arg(&self.platform.target))?)
    }

    fn copy_licences(&self, directory: &Path) -> Result {
        for name in ["LICENSE-APACHE", "LICENSE-MIT"] {
            copy(&root().join(name), &directory.join(name))?;
        }
        copy(&self.staging.join(THIRD_PARTY_LICENCES), &directory.join(THIRD_PARTY_LICENCES))
    }

    /// Writes an archive that has the layout of an installation prefix, such as `~/.local`.
    fn archive(&self, binary: &Path) -> Result {
        let name = format!("mesh-{VERSION}-{}", self.platform.target);
        let prefix = self.staging.join(&name);
        copy(binary, &prefix.join("bin/mesh"))?;
        let documentation = prefix.join("share/doc/mesh");
        self.copy_licences(&documentation)?;
        // Hints and manual pages refer to the book's files.
        run(command("cp", "-R docs").arg(documentation))?;
        for (shell, file) in COMPLETIONS {
            write(&prefix.join(file), &output(command(binary, "completions").arg(shell))?)?;
        }
        write_manual(binary, &[], &prefix.join("share/man/man1"))?;

        // Extracting must not change the modes of the prefix's directories, so only files are listed.
        // If root extracts them, they must not belong to whoever has the builder's user ID.
        let files = output(command("find", &name).args(["-type", "f"]).current_dir(&self.staging))?;
        let owner = if consts::OS == "macos" { "--uid 0 --gid 0" } else { "--owner 0 --group 0" };
        let list = self.staging.join("files");
        write(&list, &files)?;
        let mut tar = command("tar", &format!("{owner} --numeric-owner -czf"));
        tar.arg(self.out.join(format!("{name}.tar.gz"))).arg("-T").arg(list);
        // Without this variable, macOS adds a `._` file for each file with extended attributes.
        run(tar.current_dir(&self.staging).env("COPYFILE_DISABLE", "1"))
    }

    /// Builds the pure Python wheel, and adds the binary and a command that runs it. The binary is not
    /// itself that command, because a client cannot tell where an installer has put the commands.
    fn wheel(&self, binary: &Path) -> Result {
        let python = |arguments: &str| {
            let mut python = self.command("python", &format!("-m {arguments}"));
            python.current_dir(&self.staging);
            python
        };
        let name = format!("meshbus-{VERSION}");
        let pure = format!("{name}-py3-none-any.whl");
        let build = "pip wheel --quiet --no-deps --no-build-isolation";
        run(python(build).arg(root().join("sdks/python")))?;
        expect_version(&self.staging.join(&pure), "sdks/python/pyproject.toml")?;

        run(&mut python(&format!("wheel unpack {pure}")))?;
        let unpacked = self.staging.join(&name);
        let metadata = unpacked.join(format!("{name}.dist-info"));
        copy(binary, &unpacked.join("meshbus_cli/mesh"))?;
        copy(&root().join("xtask/dist/launcher.py"), &unpacked.join("meshbus_cli/__init__.py"))?;
        write(&metadata.join("entry_points.txt"), "[console_scripts]\nmesh = meshbus_cli:main\n")?;
        self.copy_licences(&metadata.join("licenses"))?;
        run(&mut python(&format!("wheel pack {name}")))?;

        let tag = &self.platform.wheel_tag;
        run(&mut python(&format!("wheel tags --platform-tag {tag} {pure}")))?;
        let file = format!("{name}-py3-none-{tag}.whl");
        copy(&self.staging.join(&file), &self.out.join(&file))
    }

    /// Packs the client, which is the same on all platforms, and the package with the binary.
    fn npm_packages(&self, binary: &Path) -> Result {
        let Platform { npm_os, npm_cpu, .. } = self.platform;
        let libc = if npm_os == "linux" { r#""libc": ["glibc"],"# } else { "" };
        let manifest = format!(
            r#"{{
  "name": "@meshbus/cli-{npm_os}-{npm_cpu}",
  "version": "{VERSION}",
  "description": "The mesh command, which the package meshbus runs",
  "license": "MIT OR Apache-2.0",
  "os": ["{npm_os}"],
  "cpu": ["{npm_cpu}"],
  {libc}
  "bin": {{ "mesh": "bin/mesh" }}
}}
"#
        );
        let package = self.staging.join("npm");
        write(&package.join("package.json"), &manifest)?;
        copy(binary, &package.join("bin/mesh"))?;
        self.copy_licences(&package)?;

        let client = self.staging.join("typescript");
        run(command("cp", "-R sdks/typescript").arg(&client))?;
        self.copy_licences(&client)?;
        depend_on_binaries(&client)?;

        let mut pack = command("npm", "pack --loglevel warn");
        run(pack.args([package, client]).current_dir(&self.out))?;
        let file = self.out.join(format!("meshbus-{VERSION}.tgz"));
        expect_version(&file, "sdks/typescript/package.json")
    }

    fn checksums(&self) -> Result {
        let entries = fs::read_dir(&self.out)?.map(|entry| Ok(entry?.file_name()));
        let mut names = entries.collect::<Result<Vec<_>>>()?;
        names.sort();
        let sums = output(command("shasum", "-a 256").args(names).current_dir(&self.out))?;
        eprintln!("wrote these files to target/dist:\n{sums}");
        write(&self.out.join("SHA256SUMS"), &sums)
    }

    fn command(&self, program: &str, arguments: &str) -> Command {
        let mut command = command(program, arguments);
        command.env("PATH", &self.path);
        command
    }
}

/// Installs the packaging tools into a virtual environment, and returns `PATH` with them first.
fn install_python_tools() -> Result<OsString> {
    let bin = "target/tools/dist/bin";
    run(&mut command("python3", "-m venv target/tools/dist"))?;
    let install = "install --quiet --only-binary=:all: --requirement xtask/dist/requirements.txt";
    run(&mut command(root().join(bin).join("pip"), install))?;
    path_with(bin)
}

/// Makes npm install the right platform's binary together with the client. A private client has no
/// such dependencies, because anyone could publish packages with those names.
fn depend_on_binaries(client: &Path) -> Result {
    if output(command("npm", "pkg get private").current_dir(client))?.trim() == "true" {
        return Ok(());
    }
    let dependencies = ["darwin-arm64", "darwin-x64", "linux-arm64", "linux-x64"]
        .map(|platform| format!("optionalDependencies.@meshbus/cli-{platform}={VERSION}"));
    run(command("npm", "pkg set").args(dependencies).current_dir(client))
}

/// Writes the manual page of the subcommand `words`, and the pages of those that it lists.
fn write_manual(binary: &Path, words: &[&str], directory: &Path) -> Result {
    let name = [&["mesh"], words].concat().join("-");
    let page = output(command(binary, "man").args(words))?;
    write(&directory.join(format!("{name}.1")), &page)?;
    let prefix = format!("{name}-");
    for line in page.replace("\\-", "-").lines() {
        let word = line.strip_prefix(&prefix).and_then(|rest| rest.strip_suffix("(1)"));
        if let Some(word) = word.filter(|word| *word != "help") {
            write_manual(binary, &[words, &[word]].concat(), directory)?;
        }
    }
    Ok(())
}

/// Fails unless `file`, whose name contains the workspace's version, was built from `manifest`.
fn expect_version(file: &Path, manifest: &str) -> Result {
    if file.exists() { Ok(()) } else { Err(format!("set {manifest} to version {VERSION}").into()) }
}

fn empty_directory(path: &str) -> Result<PathBuf> {
    let directory = root().join(path);
    if directory.exists() {
        fs::remove_dir_all(&directory)?;
    }
    fs::create_dir_all(&directory)?;
    Ok(directory)
}

fn copy(from: &Path, to: &Path) -> Result {
    create_parent(to)?;
    fs::copy(from, to).map_err(|error| format!("cannot copy {}: {error}", from.display()))?;
    Ok(())
}

fn write(path: &Path, text: &str) -> Result {
    create_parent(path)?;
    Ok(fs::write(path, text)?)
}

fn create_parent(path: &Path) -> Result {
    Ok(path.parent().map_or(Ok(()), fs::create_dir_all)?)
}
