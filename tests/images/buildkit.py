"""Builds Dockerfiles with dvs and with docker, and compares the images. The scenario buildkit.sh prepares both.

Usage: buildkit.py CASES [PATTERN]. The head of dockerfiles.txt describes the format of the cases.
"""
import hashlib
import io
import json
import posixpath
import re
import shlex
import subprocess
import sys
import tarfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

# What is known about one build: "built", "/PATH", "config.KEY", "run.N".
Facts = dict[str, str]
# Later times are those of the build.
OLD = 1_500_000_000
XATTR = "SCHILY.xattr."


@dataclass
class Case:
    name: str
    text: str
    # Replaces the text for BuildKit.
    equivalent: str
    settings: dict[str, list[str]] = field(default_factory=dict)

    def words(self, setting: str) -> list[str]:
        return shlex.split(" ".join(self.settings.get(setting, [])))


def parse(text: str) -> list[Case]:
    cases = []
    for name, body in re.findall(r"^=== (\S+)\n(.*?)(?=^=== |\Z)", text, re.M | re.S):
        settings: dict[str, list[str]] = {}
        for key, value in re.findall(r"^@(\w+) ?(.*)\n", body, re.M):
            assert key in ("flags", "context", "ignore", "run", "refused", "differs", "because"), f"{name}: @{key}"
            settings.setdefault(key, []).append(value)
        body = re.sub(r"^@.*\n", "", body, flags=re.M)
        for marker, character in (("<TAB>", "\t"), ("<CR>", "\r"), ("<SPACE>", " "), ("<BOM>", "\ufeff")):
            body = body.replace(marker, character)
        ours, _, equivalent = body.partition("--- equivalent\n")
        assert ("because" in settings) == ("differs" in settings or bool(equivalent)), f"{name}: @because"
        cases.append(Case(name, ours, equivalent or ours, settings))
    assert len({case.name for case in cases}) == len(cases), "two cases have one name"
    return cases


def execute(*words: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, timeout=300)


def read(archive: tarfile.TarFile, member: str | tarfile.TarInfo) -> bytes:
    file = archive.extractfile(member)
    assert file
    return file.read()


def describe(layer: tarfile.TarFile, entry: tarfile.TarInfo) -> str:
    xattrs = sorted(pair for pair in entry.pax_headers.items() if pair[0].startswith(XATTR))
    if entry.issym():
        return f"link {entry.uid}:{entry.gid} {entry.linkname}"
    text = f"type {entry.type.decode()} {entry.mode & 0o7777:o} {entry.uid}:{entry.gid} {xattrs!a}"
    if entry.isfile():
        content = read(layer, entry)
        shown = content if len(content) < 1000 else hashlib.sha256(content).hexdigest()
        text += f" time {int(entry.mtime) if entry.mtime < OLD else 'new'} {shown!r}"
    return text


def apply(layer: tarfile.TarFile, files: dict[str, list[str]]) -> None:
    """Adds a layer to a tree. The names of one inode share their list."""
    def remove(prefix: str) -> None:
        for path in [path for path in files if (path + "/").startswith(prefix)]:
            del files[path]

    entries = [(posixpath.normpath("/" + entry.name), entry) for entry in layer]
    for path, _ in entries:
        folder, name = posixpath.split(path)
        if name.startswith(".wh."):
            remove(posixpath.join(folder, "" if name == ".wh..wh..opq" else name[4:] + "/"))
    for path, entry in entries:
        if "/.wh." in path or path == "/":
            continue
        if not entry.isdir() and path in files:
            remove(path + "/")
        files[path] = files[posixpath.normpath("/" + entry.linkname)] if entry.islnk() else [describe(layer, entry)]


def image_facts(tool: str, image: str) -> Facts:
    saved = execute(tool, "save", image)
    # Docker cannot save an image without layers.
    if b"empty export" in saved.stderr:
        inspected = json.loads(execute(tool, "image", "inspect", image).stdout)[0]
        return config_facts({key.lower(): value for key, value in inspected.items()})
    assert saved.returncode == 0, saved.stderr
    archive = tarfile.open(fileobj=io.BytesIO(saved.stdout))
    manifest = json.loads(read(archive, "manifest.json"))[0]
    files: dict[str, list[str]] = {}
    for name in manifest["Layers"] or []:
        apply(tarfile.open(fileobj=io.BytesIO(read(archive, name))), files)
    first_names: dict[int, str] = {}
    facts = {}
    for path, inode in sorted(files.items()):
        first = first_names.setdefault(id(inode), path)
        facts[path] = inode[0] if first == path else f"hard link to {first}"
    return facts | config_facts(json.loads(read(archive, manifest["Config"])))


def config_facts(image: dict[str, Any]) -> Facts:
    config = image["config"] | {key: image.get(key) for key in ("author", "os", "architecture")}
    # An empty value means the same as none. ArgsEscaped has a meaning only on Windows.
    config["Healthcheck"] = {key: value for key, value in (config.get("Healthcheck") or {}).items() if value}
    config.pop("ArgsEscaped", None)
    return {f"config.{key}": json.dumps(value, sort_keys=True) for key, value in config.items() if value}


def build(tool: str, case: Case) -> tuple[Facts, str]:
    """Returns the facts, and the builder's messages."""
    text, image = case.text if tool == "dvs" else case.equivalent, f"localhost/{case.name}"
    dockerfile = Path(f"{case.name}.{tool}")
    dockerfile.write_bytes((text if re.search(r"^\W*FROM\b", text, re.M | re.I) else "FROM base\n" + text).encode())
    if "ignore" in case.settings:
        Path(f"{dockerfile}.dockerignore").write_text("\n".join(case.settings["ignore"]))
    source = case.words("context") or ["-f", str(dockerfile), "context"]
    built = execute(tool, "build", "--network", "none", "-t", image, *case.words("flags"), *source)
    log = built.stderr.decode(errors="replace")
    assert "panicked" not in log, log
    if built.returncode:
        assert tool == "dvs" or execute(tool, "version").returncode == 0, f"dockerd has ended near {case.name}"
        return {"built": "no"}, log
    facts = {"built": "yes"} | image_facts(tool, image)
    for number, line in enumerate(case.settings.get("run", []), 1):
        words = shlex.split(line)
        flags, command = words[:words.index("--")], words[words.index("--") + 1:]
        subject = ["--image", image, "--"] if tool == "dvs" else ["--rm", image]
        ran = execute(tool, "run", "--pull", "never", "--network", "none", *flags, *subject, *command)
        assert ran.returncode == 0 and ran.stdout, f"{case.name}: {tool} run {line}: {ran.stderr!r}"
        facts[f"run.{number}"] = repr(sorted(ran.stdout.decode().splitlines()))
    return facts, log


def check(case: Case) -> bool:
    (ours, our_log), (theirs, their_log) = build("dvs", case), build("docker", case)
    keys = ours.keys() | theirs.keys() if ours["built"] == theirs["built"] else {"built"}
    different = {key for key in keys if ours.get(key) != theirs.get(key)}
    expected = set(case.words("differs"))
    if different == expected and ours["built"] == ("no" if "refused" in case.settings else "yes"):
        return True
    report = [f"FAILED {case.name}"]
    for key in sorted(different ^ expected or {"built"}):
        report += [f"  {key}", f"    dvs:    {ours.get(key)}", f"    docker: {theirs.get(key)}"]
    report += [f"  {log.strip()[-300:].splitlines()[-1]}"
               for facts, log in ((ours, our_log), (theirs, their_log)) if facts["built"] == "no"]
    print("\n".join(report), flush=True)
    return False


def main() -> None:
    cases = [case for case in parse(Path(sys.argv[1]).read_text()) if re.search("".join(sys.argv[2:]), case.name)]
    with ThreadPoolExecutor(2) as pool:
        failures = list(pool.map(check, cases)).count(False)
    known = sum("differs" in case.settings for case in cases)
    print(f"{len(cases)} cases, {known} with an expected difference, {failures} failed")
    sys.exit(failures > 0 or not cases)


main()
