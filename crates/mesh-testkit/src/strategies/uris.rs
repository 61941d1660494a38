use mesh_core::mx::{MxPath, MxUri, Plane};
use proptest::prelude::*;
use proptest::sample::select;

use super::realm_name;

/// Generates path labels, including Unicode and characters that a URI must escape.
fn label() -> impl Strategy<Value = String> {
    let special = &["-", "a?b", "@", "x:1", "é", "😀", "~", "100&", "accepts", "_reply"][..];
    prop_oneof![6 => "[a-zA-Z0-9_-]{1,8}", 2 => select(special).prop_map(str::to_owned)]
}

fn mount() -> impl Strategy<Value = String> {
    let special = select(&["-", "v1.2", ".hidden", "end.", "a-"][..]).prop_map(str::to_owned);
    prop_oneof![3 => label(), 1 => special]
}

/// Generates either plane.
fn plane() -> impl Strategy<Value = Plane> {
    select(&[Plane::Accepts, Plane::Emits][..])
}

fn path_on(plane: impl Strategy<Value = Plane>) -> impl Strategy<Value = MxPath<'static>> {
    let mounts = prop::collection::vec(mount(), 0..=3);
    let component = prop::collection::vec(label(), 1..=3);
    let parts = (mounts, component, plane, label());
    parts.prop_filter_map("always valid", |(mut mounts, component, plane, message)| {
        let component = component.join(".");
        mounts.push(format!("{component}.{plane}.{message}"));
        MxPath::new(mounts.join("/")).ok()
    })
}

/// Generates paths with up to three mounts (the leading segments that end in `/`) and a component
/// of one to three labels.
pub fn mx_path() -> impl Strategy<Value = MxPath<'static>> {
    path_on(plane()).boxed()
}

/// Generates event paths.
pub fn emits_path() -> impl Strategy<Value = MxPath<'static>> {
    path_on(Just(Plane::Emits)).boxed()
}

/// Generates command paths.
pub(super) fn accepts_path() -> impl Strategy<Value = MxPath<'static>> {
    path_on(Just(Plane::Accepts)).boxed()
}

/// Generates one of three paths, two of which belong to the same component.
pub(super) fn few_paths() -> impl Strategy<Value = MxPath<'static>> {
    select(&["shop/stock.accepts.count", "shop/stock.emits.sold", "a.accepts.b"][..])
        .prop_filter_map("always valid", |text| MxPath::new(text).ok())
}

/// Generates URIs.
fn mx_uri() -> impl Strategy<Value = MxUri<'static>> {
    (realm_name(), mx_path()).prop_map(|(realm, path)| MxUri::new(&realm, path).into_owned())
}

/// Generates a URI with its compact and segmented string forms.
pub fn mx_uri_forms() -> impl Strategy<Value = (MxUri<'static>, String, String)> {
    mx_uri().prop_map(|uri| {
        let compact = uri.to_string();
        let segmented = uri.segmented().to_string();
        (uri, compact, segmented)
    })
}

/// Generates a URI and a string that parses to it. The string varies in form, in the case of the
/// scheme and of hex digits, and in optional percent-encoding.
pub fn mx_uri_with_text() -> impl Strategy<Value = (MxUri<'static>, String)> {
    let choices = prop::collection::vec(any::<(u8, bool)>(), 64);
    (mx_uri(), any::<bool>(), choices).prop_map(|(uri, segmented, choices)| {
        let mut choices = choices.into_iter().cycle();
        let mut choose = |one_in| {
            let (value, flag) = choices.next().unwrap_or_default();
            (value % one_in == 0, flag)
        };
        let text = encode(&uri, segmented, &mut choose);
        (uri, text)
    })
}

/// A source of random choices. Called with `n`, it returns one flag with probability `1/n` and one
/// with probability `1/2`.
type Chooser<'r> = &'r mut dyn FnMut(u8) -> (bool, bool);

fn encode(uri: &MxUri<'_>, segmented: bool, choose: Chooser<'_>) -> String {
    let scheme = "matrix".chars().map(|c| match choose(3) {
        (true, _) => c.to_ascii_uppercase(),
        (false, _) => c,
    });
    let mut text: String = scheme.collect();
    text.push_str("://");
    escape(&mut text, uri.realm().as_str(), choose);
    let path = uri.path();
    for mount in path.mount_segments() {
        text.push('/');
        match mount {
            "-" => text.push_str("%2d"),
            mount => escape(&mut text, mount, choose),
        }
    }
    text.push_str(if segmented { "/-/" } else { "/" });
    let labels =
        path.component_path().split('.').chain([path.plane().as_str(), path.message_name()]);
    for (index, label) in labels.enumerate() {
        if index > 0 {
            text.push(if segmented { '/' } else { '.' });
        }
        escape(&mut text, label, choose);
    }
    text
}

/// Percent-encodes all reserved characters, and a random subset of those that RFC 3986 calls
/// unreserved.
fn escape(text: &mut String, part: &str, choose: Chooser<'_>) {
    for byte in part.bytes() {
        let plain = byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
        let (escape, lower) = choose(8);
        match (plain && !escape, lower) {
            (true, _) => text.push(byte.into()),
            (false, true) => text.push_str(&format!("%{byte:02x}")),
            (false, false) => text.push_str(&format!("%{byte:02X}")),
        }
    }
}
