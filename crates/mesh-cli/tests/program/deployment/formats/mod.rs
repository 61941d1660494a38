//! Opens what each release has stored. `tests/fixtures/formats/README.md` describes the archives.

mod state;
mod stores;

use std::collections::BTreeMap;
use std::env;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use super::*;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/formats");
const FILE_MARKER: &str = "\n==> ";
const DIR_PLACEHOLDER: &str = "{dir}";
const LOOPBACK: &str = "127.0.0.1:";

/// Unpacks the archive `name` of each release, and returns it with the ports that it now uses.
///
/// The files that `record` leaves first become the archive of the release in `MESH_WRITE_FORMATS`.
async fn releases(name: &str, record: impl AsyncFnOnce(&Project)) -> Vec<(Project, Vec<Port>)> {
    if let Some(release) = env::var_os("MESH_WRITE_FORMATS") {
        let project = Project::empty();
        record(&project).await;
        let root = project.dir.path().canonicalize().unwrap();
        let archive = pack(&root, &root).replace(root.to_str().unwrap(), DIR_PLACEHOLDER);
        let dir = Path::new(FIXTURES).join(release);
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(name), archive).unwrap();
    }
    let files = entries(Path::new(FIXTURES)).into_iter().map(|release| release.join(name));
    let archives = files.filter(|file| file.exists()).map(|file| fs::read_to_string(file).unwrap());
    let releases = Vec::from_iter(archives.map(|archive| unpack(&archive)));
    assert!(!releases.is_empty(), "no release in {FIXTURES}");
    releases
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::from_iter(fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()));
    paths.sort();
    paths
}

/// Omits sockets, locks, SQLite's temporary files, and the streams, whose format is nats-server's.
fn pack(root: &Path, path: &Path) -> String {
    let name = path.strip_prefix(root).unwrap().to_str().unwrap();
    let omitted = ["sock", "lock", "locks", "-wal", "-shm", "jetstream"];
    if omitted.iter().any(|suffix| name.ends_with(suffix)) {
        String::new()
    } else if path.is_dir() {
        entries(path).iter().map(|entry| pack(root, entry)).collect()
    } else if name.ends_with(".db") {
        format!("{FILE_MARKER}{name}\n{}", dump(path).unwrap())
    } else {
        format!("{FILE_MARKER}{name}\n{}", fs::read_to_string(path).unwrap())
    }
}

/// Returns the SQL that recreates an SQLite database.
fn dump(path: &Path) -> rusqlite::Result<String> {
    let db = rusqlite::Connection::open(path)?;
    let query = |sql: &str| -> rusqlite::Result<Vec<String>> {
        db.prepare(sql)?.query_map([], |row| row.get(0))?.collect()
    };
    let mut sql = query("SELECT sql FROM sqlite_schema WHERE sql NOT NULL")?;
    for name in ["application_id", "user_version"] {
        sql.extend(query(&format!("SELECT 'PRAGMA {name} = ' || {name} FROM pragma_{name}"))?);
    }
    for table in query("SELECT name FROM sqlite_schema WHERE type = 'table'")? {
        let columns = format!("SELECT 'quote(' || name || ')' FROM pragma_table_info('{table}')");
        let values = query(&columns)?.join(" || ', ' || ");
        let rows = query(&format!("SELECT {values} FROM {table}"))?;
        sql.extend(rows.iter().map(|row| format!("INSERT INTO {table} VALUES ({row})")));
    }
    Ok(sql.join(";\n") + ";\n")
}

fn unpack(archive: &str) -> (Project, Vec<Port>) {
    let project = Project::empty();
    let archive = archive.replace(DIR_PLACEHOLDER, project.dir.path().to_str().unwrap());
    let (archive, ports) = with_free_ports(&archive);
    for file in archive.split(FILE_MARKER).skip(1) {
        let (name, content) = file.split_once('\n').unwrap();
        let path = project.path(name);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap()).unwrap();
        if name.ends_with(".db") {
            rusqlite::Connection::open(path).unwrap().execute_batch(content).unwrap();
        } else {
            project.write(name, content);
        }
    }
    (project, ports)
}

fn with_free_ports(text: &str) -> (String, Vec<Port>) {
    let mut ports = BTreeMap::new();
    let mut parts = text.split(LOOPBACK);
    let mut text = parts.next().unwrap().to_owned();
    for part in parts {
        let (old, rest) = part.split_at(part.find(|c: char| !c.is_ascii_digit()).unwrap());
        let new = ports.entry(old).or_insert_with(|| Port::reserve().unwrap());
        text += &format!("{}{rest}", new.address());
    }
    (text, ports.into_values().collect())
}
