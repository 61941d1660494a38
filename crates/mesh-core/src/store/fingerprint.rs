//! Tells a repeat of an event from another event with the same ID (protocol §3).

use siphasher::sip::SipHasher13;

use crate::event::Event;

/// A 32-bit hash of an event's data, and one of its causation ID. A store keeps it with each success.
///
/// Each hash is compared with only one other, so a chance match has a probability of 2⁻³².
///
/// ```
/// use mesh_core::store::Fingerprint;
///
/// let stored: i64 = Fingerprint::UNKNOWN.to_bits();
/// assert_eq!(Fingerprint::from_bits(stored), Fingerprint::UNKNOWN);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint {
    data: u32,
    /// Zero if the event has no cause.
    cause: u32,
}

impl Fingerprint {
    /// The fingerprint of a record that has none. It matches every event.
    pub const UNKNOWN: Self = Self::from_bits(0);

    /// Computes the fingerprint of `event`.
    #[must_use]
    pub fn of(event: &Event) -> Self {
        // A bridge's echo loses the surrounding whitespace, and a string's choice of escapes.
        let json = event.data().as_str().trim_ascii();
        let string = json.starts_with('"').then(|| event.data().decode::<String>().ok());
        let data = match string.flatten() {
            Some(text) => hash(&format!("\"{text}")),
            None => hash(json),
        };
        Self { data, cause: event.causation().map_or(0, |cause| hash(cause.as_str())) }
    }

    /// Returns whether `other` repeats the event that was recorded with this fingerprint. It does if it
    /// has the same data, or the same cause, because a retried handler may publish other data.
    #[must_use]
    pub fn matches(self, other: Self) -> bool {
        let has_same_cause = self.cause != 0 && self.cause == other.cause;
        self == Self::UNKNOWN || self.data == other.data || has_same_cause
    }

    /// Returns the number to store. That of [`UNKNOWN`](Self::UNKNOWN) is 0.
    #[must_use]
    pub const fn to_bits(self) -> i64 {
        (self.data as i64) << 32 | self.cause as i64
    }

    /// Reverses [`to_bits`](Self::to_bits).
    #[must_use]
    pub const fn from_bits(bits: i64) -> Self {
        Self { data: (bits >> 32) as u32, cause: bits as u32 }
    }
}

/// Never returns zero. Stores keep the result, so it must not change.
fn hash(text: &str) -> u32 {
    (SipHasher13::new().hash(text.as_bytes()) as u32).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::JsonText;
    use crate::time::Timestamp;

    fn of((data, cause): (&'static str, Option<&str>)) -> Fingerprint {
        let (source, node) = ("shop".parse().unwrap(), "n1".parse().unwrap());
        let data = JsonText::new(data).unwrap();
        let event = Event::new("7".parse().unwrap(), source, node, Timestamp::from_millis(0), data);
        Fingerprint::of(&cause.iter().fold(event, |it, id| it.with_causation(id.parse().unwrap())))
    }

    #[test]
    fn repeat_has_the_same_data_or_the_same_cause() {
        for (first, second, is_repeat) in [
            (("500", None), ("500", None), true),
            (("500", Some("a")), ("500", Some("b")), true),
            (("500", Some("a")), ("250", Some("a")), true),
            ((r#" "a\/\u00e9""#, Some("a")), (r#""a/é""#, None), true),
            (("500", None), ("250", None), false),
            (("500", None), (r#""500""#, None), false),
            (("500", Some("a")), ("250", Some("b")), false),
            (("500", Some("a")), ("250", None), false),
        ] {
            let stored = Fingerprint::from_bits(of(first).to_bits());
            assert_eq!(stored.matches(of(second)), is_repeat, "{first:?}, {second:?}");
            assert!(Fingerprint::UNKNOWN.matches(of(second)));
        }
        assert_eq!(
            of(("500", Some("a"))).to_bits(),
            -8_544_941_757_050_447_853,
            "the stored form has changed"
        );
    }
}
