//! The server's own copy of its certificate and key.
//!
//! nats-server rereads both files at every reload and start. If it read the configured files, a
//! renewal would take effect with the next unrelated change, before clients pin the new certificate.

use super::{BusDir, FileError, read_required, write_private};
use crate::conf::{Conf, Node, block};

/// Returns the settings `cert_file` and `key_file`, if present.
fn settings(conf: &Conf) -> impl Iterator<Item = (&'static str, &Node, &str)> {
    ["cert_file", "key_file"].into_iter().filter_map(|key| {
        let node = block(conf.root(), "tls")?.get(key)?;
        Some((key, node, node.value.as_str()?))
    })
}

/// Copies the configured certificate and key to [`BusDir::certificate_file`].
pub(crate) fn copy(conf: &Conf, dir: &BusDir) -> Result<(), FileError> {
    let mut paths: Vec<_> = settings(conf).map(|(.., path)| dir.path().join(path)).collect();
    paths.dedup();
    let parts = paths.iter().map(|path| read_required(path)).collect::<Result<Vec<_>, _>>()?;
    write_private(&dir.certificate_file(), &parts.join(&b'\n'))
}

/// Returns the configuration with both settings changed to the copy, or `None` if they are not
/// written in the form of composed files.
pub(crate) fn use_copy(text: &str, conf: &Conf, dir: &BusDir) -> Option<(String, Conf)> {
    let quoted = |path: &str| serde_json::Value::from(path).to_string();
    let file = dir.certificate_file();
    // The server runs in the bus directory, so the name alone also works.
    let copy = file.to_str().or(file.file_name()?.to_str())?;
    let mut lines: Vec<_> = text.split_inclusive('\n').map(str::to_owned).collect();
    for (key, node, path) in settings(conf) {
        let line = lines.get_mut(usize::try_from(node.line).ok()?.checked_sub(1)?)?;
        let (before, after) = line.split_once(key)?;
        let spellings = [quoted(path), format!("'{path}'"), path.to_owned()];
        let old = spellings.iter().find(|spelling| after.contains(*spelling))?;
        *line = format!("{before}{key}{}", after.replacen(old, &quoted(copy), 1));
    }
    let text = lines.concat();
    let conf = Conf::parse(&text).ok()?;
    let is_complete = settings(&conf).all(|(.., path)| path == copy);
    is_complete.then_some((text, conf))
}
