"""TLC gives each long configuration the verdict and the counts of its manifest."""

from dataclasses import replace

import pytest

from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.tlc import run

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("config", [it for it in load_manifest() if it.time == "long"], ids=lambda it: it.name)
def test_tlc_has_the_verdict_of_the_manifest(config):
    assert config.surprises(run(replace(config.job(), coverage=False))) == []
