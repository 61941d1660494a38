//! The links in the repository's Markdown files lead somewhere, both there and in the built book.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

const BOOK: &str = "docs";

#[test]
fn links_lead_to_existing_files_and_headings() {
    let pages = files(&root(), "md");
    assert!(pages.len() > 50, "found only {} pages", pages.len());
    let mut problems = Vec::new();
    for page in &pages {
        for link in links(page) {
            if let Err(problem) = check_link(page, &link) {
                problems.push(format!("{}: {link} {problem}", page.display()));
            }
        }
    }
    assert!(problems.is_empty(), "{problems:#?}");
}

#[test]
fn summary_lists_every_page_of_the_book() {
    let book = root().join(BOOK);
    let summary = book.join("SUMMARY.md");
    let listed: BTreeSet<_> = links(&summary).iter().map(|link| book.join(link)).collect();
    let mut unlisted = files(&book, "md");
    unlisted.retain(|page| *page != summary && !listed.contains(page));
    assert!(unlisted.is_empty(), "add these pages to SUMMARY.md: {unlisted:#?}");
}

#[test]
fn comments_and_messages_name_existing_pages() {
    let is_path = |c: char| c.is_ascii_alphanumeric() || "/_-.".contains(c);
    for source in ["rs", "py", "js", "ts", "toml"].iter().flat_map(|kind| files(&root(), kind)) {
        let text = fs::read_to_string(&source).unwrap();
        let words = text.split(|c| !is_path(c)).map(|word| word.trim_end_matches('.'));
        for page in words.filter(|word| word.starts_with("docs/") && word.ends_with(".md")) {
            assert!(root().join(page).exists(), "{} names {page}", source.display());
        }
    }
}

#[test]
fn guides_and_examples_name_no_internal_crate() {
    let read = |path: &Path| fs::read_to_string(path).unwrap();
    let mut pages = files(&root().join(BOOK), "md");
    pages.extend(["README.md", "examples/Cargo.toml"].map(|file| root().join(file)));
    let crates_in = |dir: &str| {
        let entries = fs::read_dir(root().join(dir)).unwrap().map(|entry| entry.unwrap().path());
        entries.filter(|path| path.join("Cargo.toml").exists())
    };
    for path in crates_in("crates") {
        assert!(read(&path.join("README.md")).contains("**supported**"), "{path:?}");
        pages.extend(files(&path, "md"));
    }
    let mut internal = Vec::new();
    for path in crates_in("crates/internal") {
        assert!(read(&path.join("README.md")).contains("**internal**"), "{path:?}");
        let name = path.file_name().unwrap().to_str().unwrap().to_owned();
        internal.extend([name.replace('-', "_") + "::", name]);
    }
    for page in pages {
        let text = read(&page);
        let named = internal.iter().find(|name| text.contains(*name));
        assert_eq!(named, None, "{} names an internal crate", page.display());
    }
}

fn check_link(page: &Path, link: &str) -> Result<(), &'static str> {
    let is_rustdoc = page.starts_with(root().join("crates")) && !link.contains(['/', '.', '#']);
    if link.contains("://") || is_rustdoc {
        return Ok(());
    }
    let (path, heading) = link.split_once('#').unwrap_or((link, ""));
    let target = if path.is_empty() { page.to_owned() } else { page.with_file_name(path) };
    let target = target.canonicalize().map_err(|_| "does not exist")?;

    let book = root().join(BOOK);
    if page.starts_with(&book) && !page.ends_with("SUMMARY.md") {
        if !target.starts_with(&book) || target.is_dir() {
            return Err("is not a file of the book");
        }
        // mdBook builds these as `index.html`, but does not change the links to them.
        if path.ends_with("README.md") {
            return Err("has another name in the built book");
        }
    }
    if !heading.is_empty() && !anchors(&target).contains(heading) {
        return Err("names no heading");
    }
    Ok(())
}

/// Returns the destinations of a page's links and images.
fn links(page: &Path) -> Vec<String> {
    let text = fs::read_to_string(page).unwrap();
    let links = Parser::new_ext(&text, Options::ENABLE_TABLES).filter_map(|event| match event {
        Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => Some(dest_url),
        _ => None,
    });
    links.map(|link| link.to_string()).collect()
}

/// Returns the anchors that both GitHub and mdBook give to a page's headings.
fn anchors(page: &Path) -> BTreeSet<String> {
    let text = fs::read_to_string(page).unwrap();
    let mut anchors = BTreeSet::new();
    let mut heading = String::new();
    for event in Parser::new(&text) {
        match event {
            Event::Start(Tag::Heading { .. }) => heading.clear(),
            Event::Text(words) | Event::Code(words) => heading += &words,
            Event::End(TagEnd::Heading(_)) => {
                heading.retain(|c| c.is_alphanumeric() || " -_".contains(c));
                anchors.insert(heading.to_lowercase().replace(' ', "-"));
            }
            _ => {}
        }
    }
    anchors
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().unwrap()
}

/// Returns the files with `extension` below `dir`, except hidden, built and installed ones.
fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy();
        if name.starts_with('.') || ["target", "node_modules", "venv"].contains(&&*name) {
            continue;
        }
        if path.is_dir() {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|it| it == extension) {
            found.push(path);
        }
    }
    found
}
