//! Lints all Python and JavaScript, and checks the types of the clients' source. `ruff.toml` and
//! `biome.jsonc` list the exempt files.

use std::fs;

use crate::Result;
use crate::process::{command, root, run};

const RUFF: &str = "0.17.8";
const BIOME: &str = "2.6.12";

pub(crate) fn python() -> Result {
    let tools = root().join("target/tools/python-lint");
    let python = tools.join("bin/python");
    if !tools.join("bin/pip").exists() {
        run(command("python3", "-m venv").arg(&tools))?;
    }
    // The client's optional integrations are needed for their types.
    let packages = format!("ruff=={RUFF} --requirement sdks/python/tests/requirements.txt");
    run(&mut command(&python, &format!("-m pip install --quiet --no-compile {packages}")))?;
    run(&mut command(&python, "-m ruff format --check --no-cache"))?;
    run(&mut command(&python, "-m ruff check --no-cache"))?;
    let mut mypy = command(&python, "-m mypy meshbus --cache-dir");
    run(mypy.arg(tools.join("cache")).current_dir(root().join("sdks/python")))
}

pub(crate) fn javascript() -> Result {
    // A copy keeps `node_modules` out of the source tree. It has no tests, so `tsc` checks none.
    let tools = root().join("target/tools/javascript-lint");
    if tools.join("src").exists() {
        fs::remove_dir_all(tools.join("src"))?;
    }
    fs::create_dir_all(&tools)?;
    let copy = "-R src index.d.ts package.json package-lock.json tsconfig.json .npmrc";
    run(command("cp", copy).arg(&tools).current_dir(root().join("sdks/typescript")))?;
    let install = format!("install --no-audit --no-fund --no-save @biomejs/biome@{BIOME}");
    run(command("npm", &install).current_dir(&tools))?;
    let programs = tools.join("node_modules/.bin");
    run(&mut command(programs.join("biome"), "check --error-on-warnings"))?;
    run(command(programs.join("tsc"), "--noEmit").current_dir(&tools))
}
