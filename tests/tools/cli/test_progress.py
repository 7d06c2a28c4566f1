"""A long command shows its progress on stderr, and leaves stdout to the results."""

import json
import os
import select
import sys
import types

import click
import pytest

from rallypoint.cli import main as cli
from rallypoint.cli.shared import progress
from rallypoint.cli.shared.options import json_option, write_json


@pytest.fixture
def run_instead(monkeypatch, capsys):
    """Run a function in place of a command. It gets a function that waits for the next line on stderr."""
    monkeypatch.setattr(progress, "FIRST_REPORT_S", 0.01)
    monkeypatch.setattr(progress, "REPORT_INTERVAL_S", 0.01)

    def run(name, work):
        @click.command()
        @json_option
        def command(json_file):
            write_json(json_file, {"line": work(next_line)})

        def next_line(timeout_s=60):
            return lines.readline().decode() if select.select([lines], [], [], timeout_s)[0] else ""

        monkeypatch.setitem(sys.modules, "stand_in", types.SimpleNamespace(command=command, __spec__=None))
        monkeypatch.setitem(cli.SUB_COMMANDS, name, cli.SUB_COMMANDS[name]._replace(module="stand_in"))
        (reader, writer), stderr = os.pipe(), os.dup(2)
        with open(reader, "rb", buffering=0) as lines:
            os.dup2(writer, 2)
            try:
                assert cli.main([name, "--json", "-"]) == 0
            finally:
                os.dup2(stderr, 2)
                os.close(stderr)
                os.close(writer)
        return json.loads(capsys.readouterr().out)["line"]

    return run


@pytest.mark.parametrize("name", sorted({*cli.SUB_COMMANDS} - {"status", "gc"}))
def test_no_command_is_silent_even_if_it_says_nothing_itself(name, run_instead):
    assert run_instead(name, lambda next_line: next_line()).startswith(f"rallypoint {name}, after ")


@pytest.mark.parametrize("name", ["status", "gc"])
def test_a_command_for_monitoring_prints_no_progress(name, run_instead):
    assert run_instead(name, lambda next_line: next_line(0.2)) == ""


def test_the_line_names_the_present_activity_without_control_characters(run_instead):
    def work(next_line):
        with progress.activity("outer"), progress.activity("inner") as show:
            show("7 states\x1b")
            return next(line for line in iter(next_line, "") if "states" in line)

    assert run_instead("explore", work).endswith(" s: 7 states\\x1b\n")
