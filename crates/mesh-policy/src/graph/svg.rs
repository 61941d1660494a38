//! SVG output.

use std::fmt::{self, Write as _};

use super::model::Graph;
use super::picture::{Element, Label, Picture, Shape, Style};

/// The colours of each CSS class.
const STYLESHEET: &str = "text{fill:#222}.title,.heading{font-weight:bold}.faint{fill:#767676}\
    .event{fill:#0b62a4}.tool{fill:#1d7a37}.provision{fill:#7a3fa0}.error{fill:#c01c1c}\
    line{stroke-width:1.6}line.faint{stroke:#e3e3e3;stroke-width:1}\
    line.event{stroke:#0b62a4}line.tool{stroke:#1d7a37}line.provision{stroke:#7a3fa0}\
    line.error{stroke:#c01c1c;stroke-dasharray:4 3}\
    .open{fill:#fff;stroke-width:1.6}.open.event{stroke:#0b62a4}.open.tool{stroke:#1d7a37}\
    .open.provision{stroke:#7a3fa0}.open.error{stroke:#c01c1c}";

impl Graph {
    /// Renders the graph as a self-contained SVG document, with a tooltip on each link.
    #[must_use]
    pub fn to_svg(&self) -> String {
        let mut text = String::new();
        // Writing to a `String` cannot fail.
        let _ = write(&mut text, self, &self.layout());
        text
    }
}

fn write(out: &mut String, graph: &Graph, picture: &Picture) -> fmt::Result {
    let Picture { width, height, labels, elements } = picture;
    writeln!(
        out,
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" \
         viewBox=\"0 0 {width} {height}\" font-family=\"Helvetica, Arial, sans-serif\">"
    )?;
    writeln!(out, "<title>{}</title>", Xml(&graph.title))?;
    writeln!(out, "<desc>{}</desc>", Xml(&graph.summary()))?;
    writeln!(out, "<style>{STYLESHEET}</style>")?;
    writeln!(out, "<rect width=\"{width}\" height=\"{height}\" fill=\"#fff\"/>")?;
    // Lines come first, so that markers are painted over them.
    for is_background in [true, false] {
        for element in elements.iter().filter(|element| element.is_background() == is_background) {
            write_element(out, element)?;
        }
    }
    for label in labels {
        write_label(out, label)?;
    }
    out.write_str("</svg>\n")
}

impl Element {
    /// Returns whether other elements are drawn on top of this one.
    fn is_background(&self) -> bool {
        matches!(self, Self::Line { .. })
    }
}

fn write_element(out: &mut String, element: &Element) -> fmt::Result {
    match element {
        Element::Line { from, to, style, tooltip } => {
            let class = css_class(*style);
            let (x1, y1) = from;
            let (x2, y2) = to;
            write!(out, "<line class=\"{class}\" x1=\"{x1}\" y1=\"{y1}\" x2=\"{x2}\" y2=\"{y2}\"")?;
            match tooltip {
                None => out.write_str("/>\n"),
                Some(tooltip) => writeln!(out, "><title>{}</title></line>", Xml(tooltip)),
            }
        }
        Element::Marker { position: (x, y), shape, style } => {
            let x = *x;
            let y = *y;
            let class = css_class(*style);
            match shape {
                Shape::Halo => {
                    writeln!(
                        out,
                        "<circle class=\"open {class}\" cx=\"{x}\" cy=\"{y}\" r=\"7.5\"/>"
                    )
                }
                Shape::Disc => {
                    writeln!(out, "<circle class=\"{class}\" cx=\"{x}\" cy=\"{y}\" r=\"4.5\"/>")
                }
                Shape::Ring => {
                    writeln!(out, "<circle class=\"open {class}\" cx=\"{x}\" cy=\"{y}\" r=\"5\"/>")
                }
                Shape::Square => {
                    let d = format!("M{x} {y}m-4 -4h8v8h-8z");
                    writeln!(out, "<path class=\"{class}\" d=\"{d}\"/>")
                }
                Shape::TriangleDown => {
                    writeln!(out, "<path class=\"open {class}\" d=\"M{x} {y}m-5 -4h10l-5 9z\"/>")
                }
                Shape::TriangleUp => {
                    writeln!(out, "<path class=\"open {class}\" d=\"M{x} {y}m-5 4h10l-5 -9z\"/>")
                }
                Shape::Diamond => {
                    let d = format!("M{x} {y}m0 -6l6 6l-6 6l-6 -6z");
                    writeln!(out, "<path class=\"{class}\" d=\"{d}\"/>")
                }
                Shape::OpenDiamond => {
                    let d = format!("M{x} {y}m0 -6l6 6l-6 6l-6 -6z");
                    writeln!(out, "<path class=\"open {class}\" d=\"{d}\"/>")
                }
            }
        }
    }
}

fn write_label(out: &mut String, label: &Label) -> fmt::Result {
    let Label { x, y, text, size, width, is_rotated, style, tooltip } = label;
    let class = css_class(*style);
    write!(out, "<text class=\"{class}\" x=\"{x}\" y=\"{y}\" font-size=\"{size}\"")?;
    // `textLength` forces the measured width regardless of the viewer's font.
    write!(out, " textLength=\"{width}\" lengthAdjust=\"spacingAndGlyphs\"")?;
    if *is_rotated {
        write!(out, " transform=\"rotate(-45 {x} {y})\"")?;
    }
    match tooltip {
        None => writeln!(out, ">{}</text>", Xml(text)),
        Some(tooltip) => writeln!(out, ">{}<title>{}</title></text>", Xml(text), Xml(tooltip)),
    }
}

fn css_class(style: Style) -> &'static str {
    match style {
        Style::Title => "title",
        Style::Heading => "heading",
        Style::Plain => "plain",
        Style::Faint => "faint",
        Style::Event => "event",
        Style::Tool => "tool",
        Style::Provision => "provision",
        Style::Error => "error",
    }
}

/// Text escaped for an XML element or attribute. Characters that XML forbids become U+FFFD.
struct Xml<'a>(&'a str);

impl fmt::Display for Xml<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for c in self.0.chars() {
            match c {
                '&' => f.write_str("&amp;")?,
                '<' => f.write_str("&lt;")?,
                '>' => f.write_str("&gt;")?,
                '"' => f.write_str("&quot;")?,
                '\'' => f.write_str("&#39;")?,
                '\n' | '\t' => f.write_char(c)?,
                '\u{0}'..='\u{1f}' | '\u{fffe}' | '\u{ffff}' => f.write_char('\u{fffd}')?,
                c => f.write_char(c)?,
            }
        }
        Ok(())
    }
}
