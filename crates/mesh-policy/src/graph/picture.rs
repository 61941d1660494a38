//! The result of layout. Coordinates are in pixels from the top left corner.

use std::f64::consts::FRAC_1_SQRT_2;

use super::font::width;

/// The positioned labels and shapes of a [`Graph`](super::Graph).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Picture {
    pub(super) width: u32,
    pub(super) height: u32,
    pub(super) labels: Vec<Label>,
    pub(super) elements: Vec<Element>,
}

/// A positioned piece of text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Label {
    pub(super) x: u32,
    /// The baseline.
    pub(super) y: u32,
    pub(super) text: String,
    pub(super) size: u32,
    pub(super) width: u32,
    /// Whether it is rotated 45 degrees anticlockwise around its start.
    pub(super) is_rotated: bool,
    pub(super) style: Style,
    /// The text shown on hover.
    pub(super) tooltip: Option<String>,
}

/// A graphical element other than text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Element {
    /// A vertical or horizontal line.
    Line { from: (u32, u32), to: (u32, u32), style: Style, tooltip: Option<String> },
    /// A marker where a link meets a row.
    Marker { position: (u32, u32), shape: Shape, style: Style },
}

/// The shape of a marker. Providers have filled shapes, and users have open ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Disc,
    TriangleDown,
    TriangleUp,
    Square,
    Ring,
    /// A ring around another marker.
    Halo,
    Diamond,
    OpenDiamond,
}

/// The role of an element, which determines its colour and font weight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Style {
    Title,
    Heading,
    Plain,
    Faint,
    Event,
    Tool,
    Provision,
    Error,
}

impl Picture {
    /// Inserts another picture with its top left corner at `(x, y)`.
    pub(super) fn insert(&mut self, (x, y): (u32, u32), part: Self) {
        self.width = self.width.max(x + part.width);
        self.height = self.height.max(y + part.height);
        self.labels.extend(part.labels.into_iter().map(|label| Label {
            x: label.x + x,
            y: label.y + y,
            ..label
        }));
        self.elements.extend(part.elements.into_iter().map(|element| element.translated((x, y))));
    }

    /// Adds a label and grows the picture to contain it.
    pub(super) fn add_label(&mut self, label: Label) {
        let (right, bottom) = label
            .corners()
            .into_iter()
            .fold((0.0, 0.0), |(x, y), corner| (f64::max(x, corner.0), f64::max(y, corner.1)));
        self.width = self.width.max(ceil_pixels(right));
        self.height = self.height.max(ceil_pixels(bottom));
        self.labels.push(label);
    }
}

/// Rounds a coordinate up to a whole pixel.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "rounded and clamped at zero"
)]
fn ceil_pixels(pixels: f64) -> u32 {
    pixels.ceil().max(0.0) as u32
}

impl Label {
    pub(super) fn new(
        (x, y): (u32, u32),
        text: impl Into<String>,
        size: u32,
        style: Style,
    ) -> Self {
        let text = text.into();
        // Bold text is at most 10% wider.
        let plain = width(&text, size);
        let width = if style.is_bold() { plain * 11 / 10 } else { plain };
        Self { x, y, text, size, width, is_rotated: false, style, tooltip: None }
    }

    pub(super) fn rotated(self) -> Self {
        Self { is_rotated: true, ..self }
    }

    pub(super) fn with_tooltip(self, tooltip: String) -> Self {
        Self { tooltip: Some(tooltip), ..self }
    }

    /// Returns the corners of the bounding rectangle, including descenders, in clockwise order.
    pub(super) fn corners(&self) -> [(f64, f64); 4] {
        let x = f64::from(self.x);
        let y = f64::from(self.y);
        let width = f64::from(self.width);
        let size = f64::from(self.size);
        let ascent = size * 0.8;
        let descent = size * 0.22;
        let unrotated = [(0.0, -ascent), (width, -ascent), (width, descent), (0.0, descent)];
        unrotated.map(|(along, across)| match self.is_rotated {
            false => (x + along, y + across),
            true => (x + (along + across) * FRAC_1_SQRT_2, y + (across - along) * FRAC_1_SQRT_2),
        })
    }
}

impl Style {
    pub(super) fn is_bold(self) -> bool {
        matches!(self, Self::Title | Self::Heading)
    }
}

impl Element {
    fn translated(self, (x, y): (u32, u32)) -> Self {
        let translate = |position: (u32, u32)| (position.0 + x, position.1 + y);
        match self {
            Self::Line { from, to, style, tooltip } => {
                Self::Line { from: translate(from), to: translate(to), style, tooltip }
            }
            Self::Marker { position, shape, style } => {
                Self::Marker { position: translate(position), shape, style }
            }
        }
    }
}
