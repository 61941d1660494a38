//! Terminal styles.
//!
//! In a format string, `{ERROR}` starts a style and `{ERROR:#}` resets it. The output stream strips
//! the escape codes when colours are disabled.

use anstyle::{AnsiColor, Style};

pub(crate) const ERROR: Style = AnsiColor::Red.on_default().bold();
pub(crate) const WARNING: Style = AnsiColor::Yellow.on_default().bold();
pub(crate) const GOOD: Style = AnsiColor::Green.on_default().bold();
pub(crate) const HINT: Style = AnsiColor::Cyan.on_default().bold();
/// Headings and names.
pub(crate) const STRONG: Style = Style::new().bold();
/// Secondary details.
pub(crate) const FAINT: Style = Style::new().dimmed();
