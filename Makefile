# Requires make and Python 3.11 or newer. All other tools are installed into .venv, which is created on demand.
#
#   make test                 run `make lint` and the quick tests; do this before each commit
#   make test-long            run all other tests: simulations, kills, partitions, fuzzing and example applications
#   make lint                 check formatting, lint, types, import layers and documentation
#   make demo                 run three nodes under load and kill two of them, without losing a job
#   make sim SEEDS=n          run `make failed`, then n simulations with faults
#   make failed               run the simulation seeds that have failed in the past
#   make properties TIMES=n   run the property tests with n times as many examples, chosen at random
#   make model EXAMPLES=n     compare a node with the reference model of the queue in n examples; SEED=n
#   make mutations SEEDS=n    break the core in one line at a time, and check that one of n simulations detects it
#   make chaos ROUNDS=n       run n rounds of kills and other faults on real processes
#   make platform             test every feature under real servers, across deploys; ARGS="all --jobs 2", ARGS=--help
#   make partitions ROUNDS=n  run each kind of network partition n times on five processes (needs root, ip and nft)
#   make fuzz FRAMES=n        fuzz the codecs with n frames, and the ports of a live cluster with a tenth as many
#   make soak MINUTES=n       alternate simulations, kills and partitions for n minutes, or until one fails
#   make steady MINUTES=n     run a cluster for n minutes, kill a node every 20 s, and check for resource leaks
#   make docs                 build the documentation site in build/site
#   make bench                run the short version of every benchmark; see bench/README.md
#   make test-all             run `make test`, then the unit to simulation tests on each other installed Python
#   make clean                remove everything that these targets create
#
# Set PYTHON=python3.12 to use another interpreter.

PYTHON ?= python3
VENV ?= .venv
SEEDS ?= 60
ROUNDS ?= 1
MINUTES ?= 10
FRAMES ?= 1000000
TIMES ?= 10
OTHER_PYTHONS ?= 3.12 3.13
BENCHES ?=
ARGS ?=

# The tests and the demo start hundreds of processes. Without cached bytecode, each would recompile every module.
unexport PYTHONDONTWRITEBYTECODE

BIN := $(VENV)/bin
INSTALLED := $(VENV)/.installed

# `make test-long` runs every test folder that is not named here, so a new folder cannot be forgotten.
PROJECT_TESTS := $(wildcard tests/test_*.py)
PURE_TESTS := tests/unit tests/conversations tests/property
SIMULATION_TESTS := tests/simulation
INTEGRATION_TESTS := tests/integration
PLATFORM_TESTS := tests/platform
OTHER_TESTS := $(filter-out $(PURE_TESTS) $(SIMULATION_TESTS) $(INTEGRATION_TESTS) $(PLATFORM_TESTS),$(patsubst %/,%,$(sort $(dir $(wildcard tests/*/test_*.py)))))

.PHONY: test test-long test-all lint mypy pyright docs demo bench clean
.PHONY: sim failed model properties mutations chaos platform partitions fuzz soak steady
.PHONY: unit-quick unit-slow unit-all integration-quick integration-slow other-tests platform-tests

# The unit tests use one core and the integration tests mostly wait, so running both at once halves the time.
test: lint
	@$(MAKE) --no-print-directory -k -j2 unit-quick integration-quick

# The platform test runs alone, because its load needs more than one core while new pods start.
test-long: $(INSTALLED)
	@$(MAKE) --no-print-directory -k -j2 unit-slow integration-slow other-tests; \
	  code=$$?; $(MAKE) --no-print-directory platform-tests && exit $$code

lint: $(INSTALLED)
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	@$(MAKE) --no-print-directory -j2 mypy pyright
	$(BIN)/python -m pytest -q $(PROJECT_TESTS)

mypy pyright: $(INSTALLED)
	$(BIN)/$@

# The unit-* targets also run the conversation, property and simulation tests.
unit-quick: $(INSTALLED)
	$(BIN)/python -m pytest -m "not slow" $(PURE_TESTS) $(SIMULATION_TESTS)

unit-slow: $(INSTALLED)
	$(BIN)/python -m pytest -m slow $(PURE_TESTS) $(SIMULATION_TESTS)

# These targets print their output when they finish, so that parallel runs do not interleave.
integration-quick: PYTEST_ARGS = -m "not slow" $(INTEGRATION_TESTS)
integration-slow: PYTEST_ARGS = -m slow $(INTEGRATION_TESTS)
other-tests: PYTEST_ARGS = $(OTHER_TESTS)
platform-tests: PYTEST_ARGS = $(PLATFORM_TESTS)
integration-quick integration-slow other-tests platform-tests: $(INSTALLED)
	@output=$$(mktemp) && { $(BIN)/python -m pytest $(PYTEST_ARGS) >"$$output" 2>&1; \
	  code=$$?; cat "$$output"; rm -f "$$output"; exit $$code; }

unit-all: $(INSTALLED)
	$(BIN)/python -m pytest $(PROJECT_TESTS) $(PURE_TESTS) $(SIMULATION_TESTS)

test-all: test
	@for version in $(OTHER_PYTHONS); do \
	  found=; \
	  for candidate in python$$version $$HOME/.pyenv/versions/$$version.*/bin/python; do \
	    if "$$candidate" -c '' 2>/dev/null; then found=$$candidate; break; fi; \
	  done; \
	  if [ -z "$$found" ]; then echo "test-all: Python $$version is not installed, skipping it"; continue; fi; \
	  echo "test-all: Python $$version ($$found)"; \
	  $(MAKE) --no-print-directory unit-all VENV=.venv-$$version PYTHON=$$found || exit 1; \
	done

demo: $(INSTALLED)
	@$(BIN)/python -m zhero.demo

sim: failed
	@$(BIN)/python -m zhero.sim --seeds $(SEEDS)

failed: $(INSTALLED)
	@$(BIN)/python -m zhero.sim --failed

properties: $(INSTALLED)
	ZHERO_TIMES=$(TIMES) $(BIN)/python -m pytest -q tests/property

model: EXAMPLES = 2000
model: SEED = 1
model: ARGS = -k behaves
model: $(INSTALLED)
	MODEL_EXAMPLES=$(EXAMPLES) MODEL_SEED=$(SEED) $(BIN)/python -m pytest -q tests/property/queue_model \
		$(ARGS) --hypothesis-show-statistics

# A mutation runs only until a simulation detects it. The hardest ones need about 70 seeds.
mutations: SEEDS = 200
mutations: $(INSTALLED)
	@$(BIN)/python -m tests.mutations --seeds $(SEEDS)

partitions: $(INSTALLED)
	@ROUNDS=$(ROUNDS) $(BIN)/python -m pytest -q -s tests/partitions

chaos: $(INSTALLED)
	@$(BIN)/python -m tests.chaos --rounds $(ROUNDS)

platform: $(INSTALLED)
	@$(BIN)/python -m tests.platform $(ARGS)

fuzz: $(INSTALLED)
	@$(BIN)/python -m tests.fuzz --frames $(FRAMES)

soak: failed
	@$(BIN)/python -m tests.soak --minutes $(MINUTES)

steady: $(INSTALLED)
	@$(BIN)/python -m tests.chaos.steady --minutes $(MINUTES)

# Runs every benchmark, and fails if any of them fails. BENCHES="peers members" selects some of them.
bench: $(INSTALLED)
	@$(BIN)/python -m bench $(BENCHES)

# llms.txt links to the Markdown sources, so they are copied into the site.
docs: $(INSTALLED)
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --group docs
	$(BIN)/zensical build --strict
	cp docs/*.md build/site/

clean:
	rm -rf .venv .venv-* build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# The marker file is created last, so that an interrupted installation is repeated.
$(INSTALLED): pyproject.toml
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { \
	  echo "zhero needs Python 3.11 or newer, but $(PYTHON) reports: $$($(PYTHON) --version 2>&1). Choose another, for example with make PYTHON=python3.12" >&2; \
	  exit 1; }
	@echo "setting up $(VENV)"
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --upgrade 'pip>=25.1'
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check -e '.[standard]' --group test
	@touch $@
