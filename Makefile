# Two commands do everything, their own set-up included: `make check` and `make test`.
# They need python3 >= 3.10 with venv, and make. What they install stays in .venv.

PYTHON ?= python3
# An unpinned torch is a download of several GB; constraints.txt holds the same version.
TORCH := torch==2.13.0

VENV := .venv
BIN := $(VENV)/bin
LOG := $(VENV)/setup.log
RESULTS := $(VENV)/tests.xml
# A run of all that CI runs, or more: what the requirements are reviewed by.
WHOLE := $(if $(ARGS)$(filter-out 1,$(SLOW)),,$(CI)$(SLOW))
# Each process imports torch and collects all tests. The long tests wait more than the quick ones, and repay that.
# A part of the slow suite has few files, so its processes share the tests of a file.
PARALLEL := $(if $(SLOW),-n 4 --dist worksteal,-n $(if $(CI)$(ARGS),6,4) --dist loadfile --no-loadscope-reorder)
# With a named profile, the property test keeps its seed even if it runs alone.
PYTEST := $(BIN)/python -m pytest $(PARALLEL) $(if $(CI)$(SLOW)$(RALLYPOINT_PROFILE),,--hypothesis-profile=default)
# The tests of the etcd classes: their models, TLA+, the live code, and PyTorch's classes beside them.
REFERENCE := tests/model/test_document.py tests/model/test_etcd*.py tests/model/test_worker.py \
    tests/tla/test_rendezvous_graph.py tests/tla/test_register_graph.py tests/tla/test_store_graph.py \
    tests/rendezvous/core/test_handler.py $(addprefix tests/rendezvous/,etcd backend store conformance interop) \
    tests/stateful/test_rendezvous.py tests/stateful/test_store_and_backend.py
EXPLORED := $(VENV)/explored.json
NPU := $(VENV)/npu/ready
FRAMEWORKS := $(VENV)/frameworks/ready
ARCHIVE := $(VENV)/archive-ready
SITE := build/site
SITE_TOOLS := build/site-tools
# Written last, so a set-up that was cut short is never taken for a finished one.
READY := $(VENV)/ready
# What a set-up depends on; it holds the folder's name because a moved .venv still points to the old place.
INPUTS := $(shell { pwd; cat pyproject.toml constraints.txt; } | cksum)
PIP := $(BIN)/python -m pip install --use-pep517 --no-build-isolation -c constraints.txt

export PIP_DISABLE_PIP_VERSION_CHECK := 1
export PIP_NO_INPUT := 1
# Modules from outside would stand in for the pinned ones.
unexport PYTHONPATH PYTHONHOME
# Without bytecode on disk, each process of a test compiles everything anew.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help setup environment check test test-reference lint docs matrix figures figures-etcd frameworks clean $(RESULTS) $(EXPLORED)

help:
	@echo 'make check   check the rendezvous: model, TLA+, real etcd and processes   ARGS="..." for rallypoint check'
	@echo 'make test    the quick tests   ARGS="..." for pytest, CI=1 runs what CI does, SLOW=PART a part of the slow suite, SLOW=1 all'
	@echo 'make test-reference  only the tests of the etcd classes, with TLC and the property test   ARGS="..." for pytest'
	@echo 'make lint    ruff, and mypy --strict on the package'
	@echo 'make docs    build the manual as a searchable site in $(SITE)'
	@echo 'make matrix  the checks on several versions of torch and torch_npu   VERSIONS="2.7.1 2.13.0" TESTS=/path/to/pytorch'
	@echo 'make figures measure the jobs in docs/reference/benchmarks.md anew (it says first how long that takes) and draw them'
	@echo 'make figures-etcd  the same for the etcd classes, in about eight minutes'
	@echo 'make frameworks  install Trainer, accelerate, Lightning and torchx for the tests of examples/; CI=1 does so, too'
	@echo 'make setup   only the set-up that the others do when it is due, with torch-npu for NPU workers'
	@echo 'make clean   remove .venv, build and the caches; .matrix stays'

check: environment $(ARCHIVE)
	@$(BIN)/rallypoint check $(ARGS)

test: environment $(NPU) $(ARCHIVE) $(if $(CI)$(SLOW),frameworks)
ifeq ($(WHOLE),)
	@$(PYTEST) $(if $(ARGS),$(if $(SLOW),,-m "not slow") $(ARGS))
else
	@$(MAKE) --no-print-directory -j 2 $(RESULTS) $(EXPLORED)
	@$(BIN)/rallypoint review --fail-on-gaps --tests $(RESULTS) --explored $(EXPLORED) >$(VENV)/review.txt; \
	    status=$$?; grep -v '[│┃━─]' $(VENV)/review.txt; exit $$status
endif

test-reference: environment $(ARCHIVE)
	@$(PYTEST) -m "not slow" $(REFERENCE) $(ARGS)

# The searches use one processor, so they run beside the tests. Some tests call make, and must not inherit its flags.
$(RESULTS):
	@MAKEFLAGS= $(PYTEST) --junitxml=$@
$(EXPLORED):
	@$(BIN)/rallypoint explore --json $@ >$(VENV)/explored.txt 2>&1 || { tail -n 3 $(VENV)/explored.txt; exit 1; }

# Apart, on the path of NPU workers only: with torch_npu there, every import of torch loads it.
$(NPU): | environment
	@$(PIP) -q --no-deps --target $(VENV)/npu torch-npu PyYAML >>$(LOG) 2>&1 && touch $(NPU) || \
	    echo 'not checked: NPU workers (no torch-npu for this platform: see $(LOG))'

# Apart, too, and with pins of their own: torchx needs an older urllib3.
frameworks: environment
	@cmp -s tests/training/frameworks.txt $(FRAMEWORKS) || { rm -rf $(VENV)/frameworks && \
	    $(BIN)/python -m pip install -q --no-deps --no-compile --target $(VENV)/frameworks -r tests/training/frameworks.txt && \
	    cp tests/training/frameworks.txt $(FRAMEWORKS); }

# It shortens each start of TLC. Everything works without it.
$(ARCHIVE): | environment
	@$(BIN)/python -m tools.tlc_archive >>$(LOG) 2>&1; touch $(ARCHIVE)

lint: environment
	$(BIN)/python -m ruff check .
	$(BIN)/python -m ruff format --check .
	$(BIN)/python -m mypy --strict -p rallypoint -p tools

# MkDocs reads the docstrings without importing them, so it needs neither .venv nor torch.
docs:
	@cmp -s docs/requirements.txt $(SITE_TOOLS)/ready || { '$(PYTHON)' -m venv --clear $(SITE_TOOLS) && \
	    $(SITE_TOOLS)/bin/python -m pip install -q --no-deps --no-compile -r docs/requirements.txt && \
	    cp docs/requirements.txt $(SITE_TOOLS)/ready; }
	@NO_MKDOCS_2_WARNING=1 $(SITE_TOOLS)/bin/python -m mkdocs build --strict --site-dir $(SITE)
	@echo 'To read and search it, run: $(PYTHON) -m http.server --bind 127.0.0.1 --directory $(SITE)'

# Not in CI: an environment of its own for each version, in .matrix (see docs/reference/versions.md).
matrix: environment frameworks
	@$(BIN)/python -m tools.matrix $(if $(VERSIONS),--versions "$(VERSIONS)") $(if $(TESTS),--tests "$(TESTS)") $(ARGS)

# On a machine that does nothing else. ARGS=--resume goes on with what was interrupted. ft_launcher is in .venv/ft.
figures: environment frameworks
	@$(PIP) -q matplotlib
	PYTHONPATH=$(CURDIR)/$(VENV)/ft $(BIN)/python benchmarks/run.py $(ARGS)
	PYTHONPATH=$(CURDIR)/$(VENV)/ft $(BIN)/python benchmarks/time_lost.py
	$(BIN)/python benchmarks/report.py

figures-etcd: environment
	@$(PIP) -q matplotlib
	$(BIN)/python benchmarks/etcd_classes.py $(ARGS)

clean:
	rm -rf $(VENV) build .mypy_cache .ruff_cache .hypothesis *.egg-info
	find . -name __pycache__ -prune -exec rm -rf {} +

setup: environment $(NPU)

environment:
	@[ "$$(cat $(READY) 2>/dev/null)" = '$(INPUTS)' ] && $(BIN)/python -c '' 2>/dev/null && exit 0; \
	fail() { echo "rallypoint: $$1" >&2; exit 2; }; \
	'$(PYTHON)' -c 'import sys; sys.exit(sys.version_info < (3, 10))' 2>/dev/null || \
	    fail 'no Python >= 3.10 ($(PYTHON)): install python3, or name one: make PYTHON=/path/to/python3'; \
	'$(PYTHON)' -c 'import venv, ensurepip' 2>/dev/null || \
	    fail 'no venv in this Python ($(PYTHON)): install the package python3-venv'; \
	echo 'Setting up $(VENV): pinned dependencies, some minutes; 1.4 GB with a CPU build of torch, 6 GB with CUDA. Progress is in $(LOG).'; \
	rm -f $(READY); \
	'$(PYTHON)' -m venv --clear $(VENV) || fail 'no venv made ($(VENV)): see the lines above'; \
	{ $(PIP) setuptools && $(PIP) $(TORCH) -e '.[check,cvc5,dev,npu,torch]'; } >$(LOG) 2>&1 || \
	    { tail -n 20 $(LOG) >&2; fail 'set-up failed ($(LOG)): see the lines above, then run the command again'; }; \
	echo '$(INPUTS)' >$(READY)
