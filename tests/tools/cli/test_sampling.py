"""Random walks with random constants find what only a large round shows, and nothing in the models as they are."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace

import pytest

from rallypoint.cli.main import main
from rallypoint.cli.shared.sampling import MAX_NODES, SAMPLED, sample
from rallypoint.model.etcd import worker as machine
from rallypoint.model.register import system as register
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.spec.protocols import PROTOCOLS, REGISTER
from rallypoint.tla.tools import twin_register
from rallypoint.tla.tools.constants import Constants

pytestmark = pytest.mark.ci
ETCD = PROTOCOLS[0]


@pytest.mark.parametrize("walks", [15, pytest.param(1_000, marks=pytest.mark.slow)])
@pytest.mark.parametrize("protocol", SAMPLED, ids=lambda protocol: protocol.name)
def test_the_models_hold_and_most_walks_get_far(protocol, walks):
    result = sample(protocol, walks=walks)
    assert result.verdict == HOLDS, result.detail
    assert result.completed > walks / 2
    assert MAX_NODES / 2 <= result.largest <= MAX_NODES


def test_a_mistake_above_four_nodes_is_found_and_its_command_repeats_it(monkeypatch, tmp_path):
    right = machine.owns_last_call

    def wrong(rules, worker):
        return right(replace(rules, min_workers=min(rules.min_workers, 4)), worker)

    monkeypatch.setattr(machine, "owns_last_call", wrong)
    result = sample(ETCD)
    assert result.verdict == VIOLATED
    assert result.counterexample.config.constants["Min"] > 4
    assert main([*result.command.split()[1:], "--json", str(tmp_path / "walk.json")]) == 1
    repeated = json.loads((tmp_path / "walk.json").read_text())
    assert (repeated["walks"], repeated["detail"]) == (1, result.detail)
    assert len(repeated["violations"]["WorldBounds"]) == len(result.counterexample.runs["WorldBounds"])


def test_an_exception_of_the_model_fails_with_the_command(monkeypatch):
    monkeypatch.setattr(register, "apply", lambda *_: 1 // 0)
    result = sample(REGISTER)
    assert result.verdict == VIOLATED
    assert "ZeroDivisionError" in result.detail
    assert result.command in result.detail


def test_walks_that_get_nowhere_are_no_pass(monkeypatch):
    monkeypatch.setattr(register, "moves", lambda *_: ())
    assert sample(REGISTER, walks=5).verdict == NOT_CHECKED


def add_constant(monkeypatch, is_valid):
    @dataclass(frozen=True)
    class Config(register.Config):
        __module__ = register.__name__
        stride: int = 1

        def __post_init__(self):
            if not is_valid(self.stride):
                raise ValueError("no such stride")

    monkeypatch.setattr(twin_register, "Config", Config)
    monkeypatch.setattr(twin_register, "CONSTANTS", Constants(Config, register.Rules, register.Budget))


def test_a_new_constant_gets_several_values_that_the_model_accepts(monkeypatch):
    add_constant(monkeypatch, lambda stride: stride % 2)
    values = sample(REGISTER, walks=60).values
    assert len(values["Stride"]) > 2
    assert all(value % 2 for value in values["Stride"])
    assert values["LateCreates"] == (False,), "the manifest says that the other value violates an invariant"


@pytest.mark.parametrize("other", [["crash"], ["--set", "N=3"], ["--depth", "9"], ["--serve"]])
def test_options_for_a_configuration_are_refused(other):
    assert main(["explore", "--sample", "etcd", *other]) == 2
