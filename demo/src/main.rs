//! Moves four running services between two in-memory brokers, as `mesh demo` does.

use std::io::Write as _;
use std::process::ExitCode;

use mesh_simulation::cutover::demo::{self, DemoError};

fn main() -> Result<ExitCode, DemoError> {
    let report = demo::run()?;
    write!(anstream::stdout(), "{report}")?;
    Ok(if report.is_clean() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
