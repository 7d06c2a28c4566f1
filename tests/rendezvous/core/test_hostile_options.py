"""Whatever value an option gets, it takes effect, or an error or a warning of one line names the option."""

import logging
from dataclasses import replace
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rallypoint.impl.core import options
from rallypoint.impl.core.options import BACKENDS, DEFAULTS, OPTION_TABLE, UNUSED_OPTIONS, parse_options
from rallypoint.model.text import printable

OWN_NAMES = {name: own for own, option in OPTION_TABLE.items() for name in (own, *option.aliases)}
NUMBERS = ("0", "1", "-1", "1.5", "007", "1e400", "1e-400", "nan", "inf", "0x10", "1_0", "²", "٣", "5s", "1-2")
WORDS = (*NUMBERS, "on", "off", "true", "None", "a+b", "a.b", "/", "'", '"', "%", "{}", "\\")
texts = st.lists(st.sampled_from([*WORDS, " ", "\n", ";", "+", "\udcff", "9" * 5000]) | st.text(), max_size=3)
values = st.recursive(
    texts.map("".join) | st.integers() | st.floats() | st.booleans() | st.binary(),
    lambda inner: st.lists(inner, max_size=2) | st.tuples(inner),
    max_leaves=3,
)


def parse(config, backend):
    """Return the options or None, and what the user is told."""
    with mock.patch.object(options, "logger", logging.Logger("test")) as logger:
        logger.handle = (told := []).append
        try:
            return parse_options(config, backend), [record.getMessage() for record in told]
        except ValueError as error:
            return None, [str(error)]


def assert_is_used_or_named(name, value, backend):
    parsed, told = parse({name: value}, backend)
    if told:
        assert all(name in line and line == printable(line) and len(line) < 300 for line in told), told
    else:
        own = OWN_NAMES[name]
        assert backend in OPTION_TABLE[own].backends
        expected = replace(DEFAULTS, **{own: OPTION_TABLE[own].read(name, value)})
        assert replace(parsed, is_outage_timeout_set=False) == expected


@pytest.mark.parametrize("backend", BACKENDS)
def test_every_option_uses_an_odd_value_or_is_named_in_a_message(backend):
    huge = "9" * 5000, " " * 5000, 10**400, 1e300
    for name in (*OWN_NAMES, *UNUSED_OPTIONS):
        for value in (*WORDS, *huge, "", " ", "a\nb", "\udcff", b"1", [], [[]], {}, 1j):
            assert_is_used_or_named(name, value, backend)


@given(st.sampled_from(BACKENDS), values)
def test_every_option_with_any_value(backend, value):
    for name in (*OWN_NAMES, *UNUSED_OPTIONS):
        assert_is_used_or_named(name, value, backend)


@given(st.dictionaries(st.sampled_from([*OWN_NAMES, "'hook", '"rank', "join-timeout", ""]), values, max_size=4))
def test_any_options_together_raise_nothing_but_a_value_error(config):
    parsed, told = parse(config, "c10d")
    assert parsed or told


@pytest.mark.parametrize("separator", [";", " ", "; "])
@pytest.mark.parametrize("backend", BACKENDS)
def test_an_option_behind_a_wrong_separator_is_not_lost_silently(backend, separator):
    for name in (name for name, option in OPTION_TABLE.items() if backend in option.backends):
        _, told = parse({name: f"1{separator}hang_timeout=60"}, backend)
        assert any("comma" in line for line in told), name


@pytest.mark.parametrize("name", ["preload", "hook", "is_host"])
@pytest.mark.parametrize(("word", "is_on"), [("on", True), ("ON", True), ("off", False), ("Off", False)])
def test_a_switch_takes_on_and_off(name, word, is_on):
    parsed, told = parse({name: word}, "c10d")
    assert (bool(getattr(parsed, name)), told) == (is_on, [])


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("name", ["heartbeat_timeout", "keep_alive_ttl", "keep_alive_interval"])
def test_the_heartbeat_timeout_works_or_the_warning_names_an_option_that_does(name, backend):
    parsed, told = parse({name: "60"}, backend)
    if told:
        assert parsed == DEFAULTS
        parsed, told = parse({told[0].split()[-1]: "60"}, backend)
    assert (60 in (parsed.keep_alive_ttl, parsed.keep_alive_interval), told) == (True, [])


@pytest.mark.parametrize(("timeout", "is_lost"), [(900, False), ("5", False), ("7", True)])
def test_a_timeout_that_loses_to_join_timeout_is_named_unless_torchrun_has_added_it(timeout, is_lost):
    parsed, told = parse({"timeout": timeout, "join_timeout": "5"}, "c10d")
    assert (parsed.timeout, bool(told)) == (5, is_lost)


def test_a_heartbeat_timeout_that_would_be_rounded_to_zero_is_an_error():
    assert parse({"keep_alive_interval": "1e-300", "keep_alive_max_attempt": "1e-300"}, "c10d")[0] is None


@pytest.mark.parametrize("value", ["none", "None", "disabled", "auto", "off+numpy"])
def test_a_word_that_looks_like_a_switch_is_no_module_to_preload(value):
    parsed, [error] = parse({"preload": value}, "c10d")
    assert (parsed, "it must be on, off, or modules" in error) == (None, True)


def test_a_hang_timeout_that_nobody_would_watch_is_an_error():
    parsed, [error] = parse({"hang_timeout": "5", "hook": "off"}, "c10d")
    assert (parsed, "hook=off" in error) == (None, True)
