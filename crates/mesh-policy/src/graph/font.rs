//! Text measurement. The SVG sets `textLength` on each label, so viewers scale other fonts to the
//! same width.

/// The widths of the printable ASCII characters in thousandths of the font size, from the Helvetica
/// metrics, which Arial shares.
const WIDTHS: [u16; 95] = [
    278, 278, 355, 556, 556, 889, 667, 191, 333, 333, 389, 584, 278, 333, 278,
    278, // space to /
    556, 556, 556, 556, 556, 556, 556, 556, 556, 556, 278, 278, 584, 584, 584, 556, // 0 to ?
    1015, 667, 667, 722, 722, 667, 611, 778, 722, 278, 500, 667, 556, 833, 722, 778, // @ to O
    667, 778, 722, 667, 611, 722, 667, 944, 667, 667, 611, 278, 278, 278, 469, 556, // P to _
    333, 556, 556, 500, 556, 556, 278, 556, 556, 222, 222, 500, 222, 833, 556, 556, // ` to o
    556, 556, 333, 500, 278, 556, 500, 722, 500, 500, 500, 334, 260, 334, 584, // p to ~
];

/// The width assumed for any other character: one em, which few glyphs exceed.
const DEFAULT_WIDTH: u16 = 1000;

fn char_width(c: char) -> u32 {
    let index = u32::from(c).checked_sub(u32::from(' '));
    let known = index.and_then(|index| WIDTHS.get(usize::try_from(index).ok()?));
    u32::from(*known.unwrap_or(&DEFAULT_WIDTH))
}

/// Returns the width of `text` at font size `size`, in the same unit and rounded up.
pub(super) fn width(text: &str, size: u32) -> u32 {
    let total: u32 = text.chars().map(char_width).fold(0, u32::saturating_add);
    total.saturating_mul(size).div_ceil(1000)
}

/// Truncates `text` with `…` if it is wider than `max_width`.
pub(super) fn truncate(text: &str, size: u32, max_width: u32) -> String {
    if width(text, size) <= max_width {
        return text.to_owned();
    }
    let available = max_width.saturating_sub(width("…", size)) * 1000;
    let mut used = 0;
    let mut truncated = String::new();
    for c in text.chars() {
        used += char_width(c) * size;
        if used > available {
            break;
        }
        truncated.push(c);
    }
    truncated.push('…');
    truncated
}
