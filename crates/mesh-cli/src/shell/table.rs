//! Tables with aligned columns.

use std::fmt;

use super::style::STRONG;

/// Writes a header and rows. The cells must already be escaped.
pub(crate) fn write<const N: usize>(
    f: &mut fmt::Formatter<'_>,
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> fmt::Result {
    let header = header.map(str::to_owned);
    let rows = Vec::from_iter(rows);
    let widths: [usize; N] = std::array::from_fn(|column| {
        rows.iter().chain([&header]).map(|row| row[column].chars().count()).max().unwrap_or(0)
    });
    let line = |row: &[String; N]| {
        let cells = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}"));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    writeln!(f, "{STRONG}{}{STRONG:#}", line(&header))?;
    rows.iter().try_for_each(|row| writeln!(f, "{}", line(row)))
}

/// Returns the text of a cell, which is `-` for an unknown value.
pub(crate) fn cell(value: Option<impl fmt::Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}
