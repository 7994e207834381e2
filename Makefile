# Needs make and a Python of at least 3.11; everything else is installed into .venv, made when there is none.
#
#   make test                 format, lint, types, floors, then the quick tests: what to run before each commit
#   make test-long            the rest: many worlds, kills, partitions, nonsense on the wire, whole programs
#   make lint                 the first half of `make test`
#   make demo                 three nodes at real work, two of which are killed: nothing is lost
#   make sim SEEDS=n          n simulated worlds under faults, after all that ever failed
#   make failed               only these
#   make properties TIMES=n   the property tests with n times as many examples, drawn at random
#   make mutations SEEDS=n    the code broken in one line each: which of n worlds notices?
#   make chaos ROUNDS=n       n rounds of kills and other troubles over real processes
#   make platform             every feature at once under real servers, across deploys; ARGS="all --jobs 2", ARGS=--help
#   make partitions ROUNDS=n  five processes in a network that falls apart in each way, n times (root, ip, nft)
#   make fuzz FRAMES=n        n frames of nonsense at the codecs, and a tenth of it at the ports of a working cluster
#   make soak MINUTES=n       simulated worlds, kills and partitions in turn for n minutes, up to the first that breaks
#   make steady MINUTES=n     a cluster at work for n minutes, one of which is killed every 20 s: nothing grows
#   make docs                 the manual as a site, in build/site
#   make bench                the short version of every bench; bench/README.md says how to read it
#   make test-all             test, then unit to simulation again on each other Python that is here
#   make clean                remove what the above made
#
# PYTHON=python3.12 chooses another Python.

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

# Tests and the demo start hundreds of processes, and each would compile all modules anew.
unexport PYTHONDONTWRITEBYTECODE

BIN := $(VENV)/bin
INSTALLED := $(VENV)/.installed

# What is in tests/ but not named here runs with `make test-long`, so that nothing is forgotten.
RULES := $(wildcard tests/test_*.py)
PURE_RINGS := tests/unit tests/conversations tests/property
SIMULATED_RINGS := tests/simulation
REAL_RINGS := tests/integration
OTHER_RINGS := $(filter-out $(PURE_RINGS) $(SIMULATED_RINGS) $(REAL_RINGS),$(patsubst %/,%,$(sort $(dir $(wildcard tests/*/test_*.py)))))

.PHONY: test test-long lint mypy pyright quick real worlds long others rings test-all docs demo sim failed properties mutations chaos platform partitions fuzz soak steady bench clean

# One half computes on one core, the other mostly waits for real processes: side by side they take half the time.
test: lint
	@$(MAKE) --no-print-directory -k -j2 quick real

test-long: $(INSTALLED)
	@$(MAKE) --no-print-directory -k -j2 worlds long others

lint: $(INSTALLED)
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	@$(MAKE) --no-print-directory -j2 mypy pyright
	$(BIN)/python -m pytest -q $(RULES)

mypy pyright: $(INSTALLED)
	$(BIN)/$@

quick: $(INSTALLED)
	$(BIN)/python -m pytest -m "not slow" $(PURE_RINGS) $(SIMULATED_RINGS)

worlds: $(INSTALLED)
	$(BIN)/python -m pytest -m slow $(PURE_RINGS) $(SIMULATED_RINGS)

# What these say comes at their end, so that no two write into one another.
real: SAID = -m "not slow" $(REAL_RINGS)
long: SAID = -m slow $(REAL_RINGS)
others: SAID = $(OTHER_RINGS)
real long others: $(INSTALLED)
	@said=$$(mktemp) && { $(BIN)/python -m pytest $(SAID) >"$$said" 2>&1; \
	  code=$$?; cat "$$said"; rm -f "$$said"; exit $$code; }

rings: $(INSTALLED)
	$(BIN)/python -m pytest $(RULES) $(PURE_RINGS) $(SIMULATED_RINGS)

test-all: test
	@for version in $(OTHER_PYTHONS); do \
	  found=; \
	  for candidate in python$$version $$HOME/.pyenv/versions/$$version.*/bin/python; do \
	    if "$$candidate" -c '' 2>/dev/null; then found=$$candidate; break; fi; \
	  done; \
	  if [ -z "$$found" ]; then echo "test-all: Python $$version is not on this machine, so nothing ran on it"; continue; fi; \
	  echo "test-all: Python $$version ($$found)"; \
	  $(MAKE) --no-print-directory rings VENV=.venv-$$version PYTHON=$$found || exit 1; \
	done

demo: $(INSTALLED)
	@$(BIN)/python -m zhero.demo

sim: failed
	@$(BIN)/python -m zhero.sim --seeds $(SEEDS)

failed: $(INSTALLED)
	@$(BIN)/python -m zhero.sim --failed

properties: $(INSTALLED)
	ZHERO_TIMES=$(TIMES) $(BIN)/python -m pytest -q tests/property

# Each is tried only until a world notices, and the rarest take about 70.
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

# All are run, and one that fails makes the whole fail. BENCHES="local peers" runs only those.
bench: $(INSTALLED)
	@$(BIN)/python -m bench $(BENCHES)

# The links of llms.txt lead to the pages as Markdown, so these stand beside those of the site.
docs: $(INSTALLED)
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --group docs
	$(BIN)/zensical build --strict
	cp docs/*.md build/site/

clean:
	rm -rf .venv .venv-* build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# The mark is made last: an install that was broken off is done again.
$(INSTALLED): pyproject.toml
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { \
	  echo "zhero needs Python 3.11 or newer, and $(PYTHON) is none ($$($(PYTHON) --version 2>&1)): choose one, as in make PYTHON=python3.12" >&2; \
	  exit 1; }
	@echo "setting up $(VENV)"
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --upgrade 'pip>=25.1'
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check -e '.[standard]' --group test
	@touch $@
