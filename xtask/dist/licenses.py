"""Usage: licenses.py TARGET. Prints the licence files of the crates that `mesh` contains on that target."""

import json
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

PREFIXES = ("LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE")


def cargo(arguments):
    return subprocess.run(["cargo", *arguments.split(), "--locked"], check=True, stdout=subprocess.PIPE).stdout.decode()


def main(target):
    tree = cargo(f"tree -p mesh-cli --edges normal,no-proc-macro --prefix none --target {target}")
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}
    crates_by_text = defaultdict(list)
    for crate in json.loads(cargo(f"metadata --format-version 1 --filter-platform {target}"))["packages"]:
        if crate["source"] is None or (crate["name"], "v" + crate["version"]) not in linked:
            continue
        paths = Path(crate["manifest_path"]).parent.rglob("*")
        files = [path for path in paths if path.name.upper().startswith(PREFIXES) and path.is_file()]
        texts = {file.read_text("utf-8", "replace") for file in files}
        authors = ", ".join(crate["authors"]) or "its contributors"
        for text in sorted(texts) or [f"By {authors}. The crate has no licence file; see {crate['repository']}.\n"]:
            crates_by_text[text].append(f"{crate['name']} {crate['version']} ({crate['license']})")

    print("The mesh binary contains the following crates. Each group is followed by a file that they all include.")
    for text, crates in crates_by_text.items():
        print("=" * 80, *crates, "", text, sep="\n")


main(*sys.argv[1:])
