"""The documentation says what is true: every command and example in a Markdown file is run, or at least parsed.

A fenced block ``sh run`` runs as a shell script. Python blocks run as they are, one page in one go, and so do commands
that only look (``LOOKS``). All others, in shell blocks and in the text, are held against the parsers of their programs.
A new program needs a row in ``PARSERS``.
"""

from __future__ import annotations

import importlib
import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import click
import pytest
import yaml
from markdown_it import MarkdownIt
from torch.distributed.elastic.rendezvous import RendezvousParameters
from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler

from rallypoint.cli.main import SUB_COMMANDS, main
from rallypoint.defects.scenarios import DEFECTS
from rallypoint.impl.etcd_options import settings_of
from rallypoint.impl.etcd_rendezvous import create_rdzv_handler
from rallypoint.impl.etcd_server import EtcdServer, find_etcd, find_free_port
from rallypoint.model.agent.job.limits import DEFAULT_LIMITS
from rallypoint.testing.processes.network import isolated
from rallypoint.tla.tools.instances import INSTANCES
from rallypoint.tla.tools.manifest import load_manifest
from tools.diagrams import mermaid

ROOT = Path(__file__).resolve().parents[3]
BIN = Path(sys.executable).parent
FOLDERS = (".", "docs/**", "spec/**", "model/**", "tla", "rallypoint/[nt]*/**", "tests", "benchmarks", "examples/*")
PAGES = sorted(page for folder in FOLDERS for page in ROOT.glob(f"{folder}/*.md"))
MANIFESTS = sorted((ROOT / "examples/kubernetes").rglob("*.yaml"))
HERE = "localhost:2379"  # where the pages have their etcd
CONFIGS = {config.name: config for config in load_manifest()}


class Block(NamedTuple):
    """A fenced or indented block of a page. ``language`` is empty if it names none, and ``runs`` marks a script."""

    page: str
    line: int
    language: str
    text: str
    runs: bool


@cache
def blocks(page: Path) -> list[Block]:
    found = []
    for token in MarkdownIt().disable("inline").parse(page.read_text(encoding="utf-8")):
        if token.type in {"fence", "code_block"}:
            line = token.map[0] + 1 if token.map else 0
            language, _, how = token.info.partition(" ")
            found.append(Block(str(page.relative_to(ROOT)), line, language, token.content, how == "run"))
    return found


BLOCKS = [block for page in PAGES for block in blocks(page)]


def in_language(*languages: str) -> list[Any]:
    return [pytest.param(one, id=f"{one.page}:{one.line}") for one in BLOCKS if one.language in languages]


# --- commands, by the parser of the program ---------------------------------------------------------------------------


def _rallypoint(arguments: Sequence[str]) -> None:
    if not arguments or arguments[0].startswith("-"):
        return
    name, *rest = arguments
    command = importlib.import_module(SUB_COMMANDS[name].module, "rallypoint.cli").command
    with tempfile.TemporaryDirectory() as folder:  # what a page calls a file or a folder exists
        file = Path(folder, "file")
        file.touch()
        known = {"FILE": str(file), "FILE...": str(file), "HOST:PORT": HERE, "N": "1", "WALKS": "1", "BEHAVIOURS": "1"}
        known |= dict.fromkeys(("PATH", "DIRECTORY", "mine", "pytorch", "traces"), folder)
        known |= {word: str(file) for word in rest if re.fullmatch(r"[\w-]+\.(json|xml)", word)}
        given = [known.get(word, word) for word in rest if not word.startswith("[")]
        if given and given[-1] in {
            option for one in command.params for option in one.opts if one.type is not click.BOOL
        }:
            return  # in a sentence about this option
        context = command.make_context(name, given, resilient_parsing=given == [])
    if name in {"explore", "tlc"}:
        wanted = context.params.get("names") or context.params.get("configs") or ()
        assert [one for one in wanted if one.islower() and one not in {*CONFIGS, *INSTANCES}] == []
    if name == "defects":
        assert [one for one in context.params["ids"] if one != "ID" and one not in _KNOWN_DEFECTS] == []


_KNOWN_DEFECTS = {*DEFECTS, *(report for defect in DEFECTS.values() for report in getattr(defect, "reports", ()))}


def _torchrun(arguments: Sequence[str]) -> None:
    from torch.distributed.elastic.rendezvous.utils import _parse_rendezvous_config
    from torch.distributed.run import get_args_parser

    given = get_args_parser().parse_args(list(arguments))
    assert given.rdzv_backend.startswith("rallypoint") or given.rdzv_backend == "etcd"
    settings_of(_parse_rendezvous_config(given.rdzv_conf))


def _make(arguments: Sequence[str]) -> None:
    targets = re.search(r"^\.PHONY: (.+)$", (ROOT / "Makefile").read_text(), re.M)
    assert targets
    assert {word for word in arguments if "=" not in word} <= set(targets[1].split())


def _python(arguments: Sequence[str]) -> None:
    if arguments[0] == "-m":
        assert importlib.util.find_spec(arguments[1]), arguments[1]
    elif arguments[0] != "-c":
        assert (ROOT / arguments[0]).is_file() or arguments[0] in _SAVED


_SAVED = {match[1] for block in BLOCKS if (match := re.match(r"# (\w+\.py)\n", block.text))}
"""Files that a page has its reader save: Python blocks that begin with their name."""


def _etcd(arguments: Sequence[str]) -> None:
    subprocess.run([find_etcd().path, *arguments, "--version"], check=True, capture_output=True, timeout=120)


def _pip(arguments: Sequence[str]) -> None:
    extras = re.findall(r"\[([\w,]+)\]", " ".join(arguments))
    declared = (ROOT / "pyproject.toml").read_text()
    assert all(re.search(rf"^{extra} = \[", declared, re.M) for extra in ",".join(extras).split(",") if extra)


def _crosshair(arguments: Sequence[str]) -> None:
    assert (ROOT / arguments[-1]).is_file()


def _foreign(arguments: Sequence[str]) -> None:
    """Accept the arguments of a program that is neither ours nor installed for the tests."""


PARSERS: dict[str, Callable[[Sequence[str]], None]] = {
    "rallypoint": _rallypoint,
    "torchrun": _torchrun,
    "make": _make,
    "python": _python,
    "etcd": _etcd,
    "pip": _pip,
    "crosshair": _crosshair,
    **dict.fromkeys(("cd", "do", "done", "export", "for", "kill", "source", "wait"), _foreign),
    **dict.fromkeys(("echo", "mkdir", "sed", "sha256sum", "tar"), _foreign),
    **dict.fromkeys(
        ("accelerate", "sbatch", "torchx", "curl", "etcdctl", "etcdutl", "git", "java", "kubectl"), _foreign
    ),
}


def commands(text: str) -> Iterator[list[str]]:
    """The simple commands of shell text, without comments, redirections and assignments."""
    for line in text.replace("\\\n", " ").splitlines():
        lexer = shlex.shlex(line, posix=True, punctuation_chars="&;|<>")
        lexer.whitespace_split = True
        words: list[str] = []
        for word in [*lexer, ";"]:
            if word[0] in "&;|":
                if words:
                    yield words
                words = []
            elif words or not re.match(r"[A-Za-z_]+=", word):
                words.append(word)


def parsed(words: list[str]) -> None:
    redirected = next((at for at, word in enumerate(words) if word[0] in "<>"), len(words))
    program = words[0].removeprefix(".venv/bin/")
    try:
        PARSERS[program](words[1:redirected])
    except (click.ClickException, SystemExit) as error:
        reason = error.format_message() if isinstance(error, click.ClickException) else error
        pytest.fail(f"{' '.join(words)}: {reason}")


@pytest.mark.parametrize("block", in_language("sh"))
def test_a_shell_block_has_only_commands_that_exist(block: Block) -> None:
    found = list(commands(block.text))
    assert found
    for words in found:
        program = words[0].removeprefix(".venv/bin/")
        assert program in PARSERS, f"{program}: a program that no test knows; see PARSERS"
        parsed(words)


@pytest.mark.parametrize("page", [pytest.param(page, id=page.name) for page in PAGES])
def test_a_command_in_the_text_exists(page: Path) -> None:
    """This covers sentences, tables, and blocks that name no language."""
    text = page.read_text(encoding="utf-8")
    pieces = re.findall(r"(?<!`)`([^`\n]+)`(?!`)", re.sub(r"^ *```.*?^ *```$", "", text, flags=re.M | re.S))
    pieces += [line.strip() for block in blocks(page) if not block.language for line in block.text.splitlines()]
    for piece in pieces:
        if re.match(r"(\.venv/bin/)?(rallypoint|make|torchrun) \S", piece) and "..." not in piece:
            for words in commands(re.split(r"\s{2,}", piece)[0]):
                parsed(words)


def test_every_command_is_listed() -> None:
    named = set(re.findall(r"^\| `rallypoint ([a-z]+)", (ROOT / "docs/reference/options.md").read_text(), re.M))
    assert named == set(SUB_COMMANDS)


# --- examples, for real -----------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    """An etcd for the pages, whose runs have the default prefix."""
    with EtcdServer() as server:
        yield server.get_endpoint()


LOOKS = ("status", "gc", "review")
"""``explore`` is not among them, because CI searches the configurations beside the tests."""


def looking() -> list[list[str]]:
    """Return the read-only commands of the shell blocks, each once."""
    texts = [block.text for block in BLOCKS if block.language == "sh" and not block.runs]
    found = [words[1:] for text in texts for words in commands(text) if words[0] == "rallypoint"]
    found = [words for words in found if not {"--serve", "--since"} & set(words)]  # a server, and a branch's checks
    found = [words for words in found if "node-1:" not in " ".join(words)]  # tests/agent/hosts has these hosts.
    names = [words for words in found if words and words[0] in LOOKS]
    return [list(words) for words in dict.fromkeys(map(tuple, names)) if "$(" not in " ".join(words)]


@pytest.mark.ci
def test_the_read_only_commands_run(endpoint: str, capsys: pytest.CaptureFixture[str]) -> None:
    """They run against the run "job" with one member, before a page closes it."""
    handler = create_rdzv_handler(f"etcd://{endpoint}/job?min_workers=1")
    handler.next_rendezvous()
    assert len(looking()) > 5
    for words in looking():
        assert main([word.replace(HERE, endpoint) for word in words]) == 0, f"{words}: {capsys.readouterr().err}"
    handler._rdzv_impl.leave()


@pytest.mark.parametrize("page", sorted({ROOT / one.page for one in BLOCKS if one.language == "python"}))
def test_the_python_of_a_page_runs(page: Path, endpoint: str, capsys: pytest.CaptureFixture[str]) -> None:
    """A comment behind a ``print`` is a line of the output."""
    scope: dict[str, object] = {"__name__": page.stem}
    for block in blocks(page):
        if block.language == "python":
            code = compile(block.text.replace(HERE, endpoint), f"{page.name}:{block.line}", "exec")
            if not re.match(r"# \w+\.py\n", block.text):  # else a file, for a script of the page
                exec(code, scope)
                promised = re.findall(r"print\(.*\)  # (.*)", block.text)
                assert set(promised) <= set(capsys.readouterr().out.splitlines())


@pytest.fixture
def own_ports() -> dict[str, str]:
    """Return the text replacements that move a page's etcd command and its endpoint to free ports."""
    with find_free_port() as client, find_free_port() as peer:
        urls = [f"http://localhost:{one.getsockname()[1]}" for one in (client, peer)]
    told = f"--listen-client-urls {urls[0]} --advertise-client-urls {urls[0]} --listen-peer-urls {urls[1]}"
    return {"etcd --data-dir": f"etcd {told} --data-dir", HERE: urls[0].removeprefix("http://")}


SCRIPTS = [one for one in in_language("sh") if one.values[0].runs and ".zh." not in one.values[0].page]
"""A Chinese page has the same scripts as the English one."""
CONFTEST = """
from hypothesis.internal.conjecture import providers
from rallypoint.cli.shared.garbage import collect_rarely

providers._get_local_constants = providers.Constants
collect_rarely()
"""
"""In an editable installation, hypothesis would spend seconds on collecting the literals of our modules."""


@pytest.mark.ci
@pytest.mark.parametrize("script", SCRIPTS)
def test_a_script_runs(script: Block, endpoint: str, own_ports: dict[str, str], tmp_path: Path) -> None:
    """It runs in a new folder, with the files that its page tells the reader to save."""
    changes = {".venv/bin/": "", **(own_ports if "etcd --data-dir" in script.text else {HERE: endpoint})}
    texts = {"script.sh": f"trap 'kill $(jobs -p) 2>/dev/null || true' EXIT\n{script.text}", "conftest.py": CONFTEST}
    for block in BLOCKS:
        if block.page == script.page and (name := re.match(r"# (\w+\.py)\n", block.text)):
            texts[name[1]] = block.text
    known = re.compile("|".join(map(re.escape, changes)))
    for file, text in texts.items():
        (tmp_path / file).write_text(known.sub(lambda found: changes[found[0]], text))
    environment = {**os.environ, "PATH": f"{BIN}:{os.environ['PATH']}", "OMP_NUM_THREADS": "1"}
    environment["HYPOTHESIS_NO_PLUGINS"] = "1"  # Only the extra dev installs any, and they are slow to import.
    command = ["bash", "-em", "script.sh"]

    def run() -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=900, check=False
        )

    ran = isolated(900)(run)() if "rallypoint-c10d" in script.text else run()  # its store listens on all addresses
    assert ran.returncode == 0, ran.stdout + ran.stderr
    for promised in re.findall(r"prints `([^`]+)`", (ROOT / script.page).read_text()):
        assert promised in ran.stdout


# --- other languages --------------------------------------------------------------------------------------------------


def test_every_language_has_a_test() -> None:
    """Output and grammars are plain text, and need none. test_worked_change.py has the diffs and their commands."""
    others = [one for one in BLOCKS if one.page != "CONTRIBUTING.md" or one.language not in {"diff", "console"}]
    assert {one.language for one in others} <= {"sh", "python", "tla", "mermaid", "text", ""}


@pytest.mark.parametrize("block", in_language("tla"))
def test_quoted_tla_is_in_the_specification(block: Block) -> None:
    assert any(block.text in module.read_text() for module in (ROOT / "tla").rglob("*.tla"))


def containers(value: object) -> Iterator[dict[str, Any]]:
    """Find everything in a manifest that has a command, at any depth."""
    if isinstance(value, dict):
        if "command" in value:
            yield value
        value = list(value.values())
    if isinstance(value, list):
        for one in value:
            yield from containers(one)


@pytest.mark.parametrize("file", MANIFESTS, ids=lambda file: file.name)
def test_each_kubernetes_manifest_is_valid(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its commands pass their programs' parsers. tests/agent/hosts/test_kubernetes.py gives it to a real API server."""
    manifests = list(yaml.safe_load_all(file.read_text()))
    for name, value in re.findall(r'name: (PET_\w+), value: "?([^"}]+)', file.read_text()):
        monkeypatch.setenv(name, value)
    for manifest in manifests:
        assert {"apiVersion", "kind", "metadata", "spec"} <= manifest.keys()
        for container in containers(manifest):
            is_wrapped = container["command"][0] == "sh"
            parsed(container["args"] if is_wrapped else [*container["command"], *container["args"]])
        template = manifest["spec"].get("template")
        if "selector" in manifest["spec"] and template:
            assert manifest["spec"]["selector"]["matchLabels"].items() <= template["metadata"]["labels"].items()


@pytest.mark.v3
def test_a_node_forms_a_round_on_the_etcd_of_the_manifest() -> None:
    """The server gets the manifest's options, except for the folder and the URLs, which need a cluster."""
    [page] = [file.read_text() for file in MANIFESTS if file.stem == "etcd"]
    [etcd] = [one for manifest in yaml.safe_load_all(page) for one in containers(manifest)]
    options = [option for option in etcd["args"] if not re.match(r"--(data-dir|\S+-urls)=", option)]
    assert options
    with EtcdServer(enable_v2=False, extra_args=options) as server:
        asked = RendezvousParameters("rallypoint", server.get_endpoint(), "job", 1, 1, local_addr="127.0.0.1")
        handler = get_rendezvous_handler(asked)
        assert handler.next_rendezvous().world_size == 1
        assert handler.shutdown()


# --- what is generated or counted elsewhere ---------------------------------------------------------------------------


def test_the_picture_is_generated_from_the_transition_table() -> None:
    [block] = [
        block for block in BLOCKS if block.language == "mermaid" and block.text.split()[:2] == mermaid().split()[:2]
    ]
    assert block.text == mermaid() + "\n"


def test_the_track_record_gives_the_steps_that_the_manifest_expects() -> None:
    text = (ROOT / "docs/verification/from_pytorch.md").read_text()
    rows = re.findall(r"^\| (.+?) \| .+? \| (\d+) \| `rallypoint explore (\S+)` \|$", text, re.M)
    assert len(rows) >= 5
    assert {name: int(steps) for _, steps, name in rows} == {name: CONFIGS[name].expected.steps for _, _, name in rows}


def test_the_table_of_assumptions_gives_true_verdicts_and_tests_that_exist() -> None:
    page = (ROOT / "docs/verification/proofs.md").read_text()
    table = page.partition("## What the proofs assume")[2].partition("##")[0]
    claims = re.findall(r"`([a-z-]+)`(?: and `([a-z-]+)`)? (?:is |are )?(holds|violated)", table)
    verdicts = {name: verdict for *names, verdict in claims for name in names if name}
    assert len(verdicts) >= 9
    assert verdicts == {name: CONFIGS[name].expected.verdict for name in verdicts}
    sources = "".join(file.read_text() for file in ROOT.glob("tests/**/test_*.py"))
    assert [name for name in re.findall(r"`(test_\w+)`", table) if f"def {name}(" not in sources] == []


def test_the_reference_gives_the_derived_time_limits() -> None:
    """The defaults themselves are in the table of options, which is generated."""
    page = (ROOT / "docs/guides/jobs.md").read_text().partition("\n## Time limits")[2].partition("\n## ")[0]
    derived = [int(seconds) for seconds in re.findall(r"\| (\d+) \|$", page, re.M)]
    assert derived == [DEFAULT_LIMITS.lifetime_s, DEFAULT_LIMITS.save_s, DEFAULT_LIMITS.blocked_s]


QUOTED_LIMITS = {
    "stop_s": "`--shutdown-timeout`, which is {} s",
    "grace_s": "grace period is {} s",
    "barrier_s": "more than {} s longer",
    "device_wait_s": "After {} s, the new workers",
    "npu_recovery_s": "{} s (EJ0001)",
}


@pytest.mark.parametrize("name", QUOTED_LIMITS)
def test_the_manual_quotes_a_fixed_limit_once_and_rightly(name: str) -> None:
    manual = "".join(page.read_text() for part in ("guides", "reference") for page in ROOT.glob(f"docs/{part}/*.md"))
    assert manual.count(QUOTED_LIMITS[name].format(f"{getattr(DEFAULT_LIMITS, name):g}")) == 1


def test_the_target_of_every_link_exists() -> None:
    """This covers files, and the headings in them."""
    for page in PAGES:
        for target in re.findall(r"\]\((?!https?:)([^)\s]+)\)", page.read_text()):
            path, _, heading = target.partition("#")
            file = (page.parent / path).resolve() if path else page
            assert file.exists(), f"{page.name}: {target}"
            if heading:
                titles = re.findall(r"^#+ (.+)$", file.read_text(), re.M)
                assert heading in {re.sub(r"[^\w -]", "", one.lower()).replace(" ", "-") for one in titles}, target


def test_the_chinese_page_has_the_commands_of_the_english_one() -> None:
    def scripts(page: str) -> list[str]:
        return [block.text for block in BLOCKS if block.page == page and block.language in ("sh", "python")]

    for page in ("README", "docs/guides/ascend"):
        assert scripts(f"{page}.zh.md") == scripts(f"{page}.md")


@pytest.mark.parametrize("readme", ["README.md", "README.zh.md"])
def test_each_file_in_the_map_has_what_the_reader_is_to_find(readme: str) -> None:
    rows = re.findall(r"^\| `\w+/` \|.*?\]\((\S+)\) \| `(.+?)`", (ROOT / readme).read_text(), re.M)
    assert len(rows) == 5
    assert [name for file, name in rows if name not in (ROOT / file).read_text()] == []


def test_the_readme_counts_the_defects() -> None:
    count = sum(not row.same_as for row in DEFECTS.values())
    only_c10d = sum(row.area == "c10d" and not row.same_as for row in DEFECTS.values())
    both = len({row.same_as for row in DEFECTS.values() if row.same_as})
    for page in ("README.md", "README.zh.md"):
        [sentence] = re.findall(r"\[\d+ .*", (ROOT / page).read_text())
        assert list(map(int, re.findall(r"\b\d+\b", sentence))) == [count, only_c10d, both, count - only_c10d - both]


def pages_linked_from(page: Path) -> set[Path]:
    return {(page.parent / path).resolve() for path in re.findall(r"\]\(([\w./]+\.md)", page.read_text())}


@pytest.mark.parametrize("readme", ["README.md", "README.zh.md"])
def test_every_page_is_two_clicks_from_the_readme(readme: str) -> None:
    index = ROOT / "docs/README.md"
    assert index in pages_linked_from(ROOT / readme)
    assert set(ROOT.glob("docs/**/*.md")) - pages_linked_from(index) == {index}


def test_each_page_that_the_code_names_exists() -> None:
    sources = (
        file for folder in ("model", "impl", "spec", "tla", "rallypoint") for file in ROOT.glob(f"{folder}/**/*.py")
    )
    named = {page for file in sources for page in re.findall(r"\bdocs/[\w/]+\.md", file.read_text(encoding="utf-8"))}
    assert named
    assert [page for page in named if not (ROOT / page).is_file()] == []
