"""Writes a CycloneDX SBOM and the license notices of the crates in the Linux binaries: dependencies.py SBOM NOTICES.

Cargo.lock also lists the dependencies of the tests and of other systems, so `cargo tree` selects the crates.
"""

import json
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote

TARGETS = ["--target=x86_64-unknown-linux-gnu", "--target=aarch64-unknown-linux-gnu"]
NOTICE_NAMES = ("LICENSE", "LICENCE", "COPYING", "NOTICE")


def cargo(*arguments):
    return subprocess.check_output(["cargo", *arguments, "--locked"], text=True)


def packages():
    """Returns the metadata of each crate, starting with shoal's. Includes build dependencies, because Luau is one."""
    known = json.loads(cargo("metadata", "--format-version=1"))["packages"]
    known = {(package["name"], "v" + package["version"]): package for package in known}
    lines = cargo("tree", "--package=shoal-cache", "--edges=no-dev", "--prefix=none", *TARGETS).splitlines()
    root, *others = (tuple(line.split()[:2]) for line in lines if line)
    return [known[name] for name in [root, *sorted(set(others) - {root})]]


def component(package, kind="library"):
    name, version = package["name"], package["version"]
    licenses = [{"expression": " OR ".join(map(str.strip, package["license"].split("/")))}]
    return {"type": kind, "name": name, "version": version, "purl": f"pkg:cargo/{name}@{quote(version)}", "licenses": licenses}


def is_notice(file):
    return file.is_file() and (file.name.upper().startswith(NOTICE_NAMES) or file.parent.name == "LICENSES")


def notices(crates):
    """Returns each distinct license text once, after the crates that it applies to."""
    users = {}
    for crate in crates:
        files = sorted(Path(crate["manifest_path"]).parent.rglob("*"))
        texts = [file.read_text(errors="replace") for file in files if is_notice(file)]
        for text in texts or [crate["license"]]:
            users.setdefault(text.strip(), set()).add(f"https://crates.io/crates/{crate['name']}/{crate['version']}")
    return "".join("\n".join(["=" * 80, *sorted(sources), "", text, "", ""]) for text, sources in users.items())


def main(sbom_path, notices_path):
    root, *crates = packages()
    sbom = {"bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1}
    sbom |= {"metadata": {"component": component(root, "application")}, "components": list(map(component, crates))}
    Path(sbom_path).write_text(json.dumps(sbom, indent=1) + "\n")
    Path(notices_path).write_text(notices(crate for crate in crates if crate["source"]))


if __name__ == "__main__":
    main(*sys.argv[1:])
