# Run `make` without arguments to list the targets. Each target installs its own dependencies into
# .venv from the hashed requirements files, so you need only Python 3.14 or newer and make.

SHELL := /bin/sh
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
MAKEFLAGS += --no-print-directory

VENV := .venv
BIN := $(VENV)/bin
# The requirements files list indirect dependencies too, so pip does not need to resolve any.
INSTALL := $(BIN)/python -m pip install -qq --no-deps --no-compile --no-input \
	--disable-pip-version-check

# Many containers set this variable. It doubles a node's start time, because Python then has to
# compile every module again on each start.
unexport PYTHONDONTWRITEBYTECODE

# Stamp files. Each is touched after an installation, which make repeats if its inputs are newer.
RUN_READY := $(VENV)/ready-to-run
TEST_READY := $(VENV)/ready-to-test
PEERS_READY := $(VENV)/ready-for-peers
DOCS_READY := $(VENV)/ready-for-docs
ANALYSIS_READY := $(VENV)/ready-for-analysis
PYRIGHT_READY := $(VENV)/ready-for-pyright

# The programs of the system tests. The short form needs only nginx and SeaweedFS.
export SYSTEM_PROGRAMS ?= $(abspath $(VENV))/programs
FROM_CONDA := seaweedfs=4.18 \
	$(if $(SHORT),,valkey-server etcd kubernetes-server kubernetes-client docker-compose)
APT_INSTALL := apt-get -qq update && apt-get -qq install --yes --no-install-recommends
# Installs packages into the prefix $(1). `create` would remove those that are already there.
into-prefix = micromamba $(if $(wildcard $(1)/conda-meta),install,create) --quiet --yes \
	--channel conda-forge --prefix $(1)

# A separate environment with the lowest dependency versions that pyproject.toml allows.
# `with-lowest` sets LOWEST_PYTHON.
LOWEST := $(VENV)/lowest-$(notdir $(LOWEST_PYTHON))
LOWEST_READY := $(LOWEST)/ready-to-test
LOWEST_INSTALL := $(BIN)/python -m pip --python $(LOWEST)/bin/python install -qq --no-compile \
	--no-input --disable-pip-version-check

# One interpreter for each installed version. The search takes seconds, so it runs on first use.
PYTHONS = $(eval PYTHONS := $$(shell tools/fastest-python each))$(PYTHONS)
# The one for which the lowest versions have wheels.
PYTHON_FOR_LOWEST = $(filter %/python3.14,$(PYTHONS))
VENV_PYTHON = $(shell $(BIN)/python -c 'import sys; print("python%d.%d" % sys.version_info[:2])')
# Makes `test-pythons` skip the Pythons with which `test` and `test-lowest` test the client.
EACH_PYTHON_ONCE = PYTHON_FOR_LOWEST=$(PYTHON_FOR_LOWEST) \
	PYTHONS="$(filter-out %/$(VENV_PYTHON) $(PYTHON_FOR_LOWEST),$(PYTHONS))"

# test_virtual_time.py is included because it covers the code that uses trio's private names. The
# ignored tests check the console's JavaScript and the type checkers' findings, which depend on
# neither the interpreter nor the client's dependencies.
CLIENT_TESTS := tests/client tests/caches tests/celery_backend tests/http \
	tests/testing/test_virtual_time.py \
	--ignore=tests/http/console/test_page.py --ignore=tests/client/typing/test_type_checkers.py

# The part of these tests that other Pythons repeat: event loops, threads, forks, TLS, pickles, URLs
# and the introspection of types. The short simulations cover the node.
INTERPRETER_TESTS := tests/celery_backend tests/caches/test_caches.py tests/http/test_https.py \
	tests/testing/test_virtual_time.py tests/simulation/test_smoke.py \
	$(addprefix tests/client/,backends parts typing values test_arguments.py test_by_field_edits.py \
		test_connecting.py test_connections.py test_every_client.py test_forks.py test_reprs.py \
		test_results.py test_timeouts.py test_tls.py test_typed_buckets.py test_urls.py) \
	--ignore=tests/client/typing/test_type_checkers.py

COMPILED := $(VENV)/compiled
ASYNC_CHECKED := $(VENV)/async-checked
ASYNC_SOURCES := $(shell grep -rl 'async ' --include='*.py' dynamo_py ring gossip tools)

# The number of cores plus $(1), because some tests wait for nodes, but at most four. Each process
# collects all tests, so a second extra process is worth its cost only for the long tests.
processes = $(shell n=$$(($$(nproc 2>/dev/null || echo 1) + $(1))); echo $$((n < 4 ? n : 4)))
PYTEST := -m pytest --quiet --dist=worksteal
QUICK_PYTEST = $(PYTEST) --numprocesses=$(call processes,1) --in-memory
LONG_PYTEST = $(PYTEST) --numprocesses=$(call processes,2)

# To choose the interpreter yourself, run `make PYTHON=/path/to/python3 test`.
PYTHON = $(shell tools/fastest-python)

.PHONY: bench bench-analysis bench-backups bench-compare bench-partitions bench-peers bench-regions \
	bench-embedded bench-everyday \
	help demo shop test test-all test-rest test-long test-system tests check lint ruff types \
	imports up clean docs sim sim-many sim-same sim-mutants test-lowest test-pythons test-client \
	test-lowest-client install-tests install-pythons install-client install-long \
	install-programs install-from-debian install-from-conda lock \
	compiled-clients compiled-client compiled-lowest-client outdated-python

help: ## list the targets
	@sed -n 's/^\([a-z-]*\):[^#]*## \(.*\)/  make \1\t\2/p' $(MAKEFILE_LIST) | expand -t 25

demo: $(RUN_READY) ## run a shopping cart on three real nodes, and kill and restart a node
	@$(BIN)/python -m shopping_cart.demo

shop: $(RUN_READY) ## serve the cart as a web page: split the network and watch carts merge
	@$(BIN)/shopping-cart web

test: ## run `make check` and the quick tests (under four minutes)
	@$(MAKE) --jobs=2 --output-sync check $(COMPILED)
	@$(MAKE) tests

test-all: ## run every check, and every test that does not need root (about 37 minutes)
	@$(MAKE) install-tests
	@$(MAKE) test
	@$(MAKE) test-rest

# pip uses only one core, so this target and `test-rest` install two environments at a time.
install-tests: $(BIN)/python
	@$(MAKE) --jobs=2 --silent $(EACH_PYTHON_ONCE) $(TEST_READY) install-pythons

# Everything that `make test` leaves out.
test-rest: $(BIN)/python
	@$(MAKE) --jobs=2 --output-sync $(EACH_PYTHON_ONCE) install-long compiled-clients
	@$(MAKE) --jobs=1 $(EACH_PYTHON_ONCE) test-long test-pythons test-lowest

test-long: $(TEST_READY) $(DOCS_READY) $(PYRIGHT_READY) $(ANALYSIS_READY) ## run the slow and the long tests: real nodes, the manual, more simulations
	@$(BIN)/python $(LONG_PYTEST) -m "slow or long"

# With IF_POSSIBLE=1, a test that this machine cannot run is skipped instead of failed.
test-system: ## test power failures, whole hosts and the deployment files (needs root): SHORT=1
	@test "$$(id -u)" = 0 $(if $(IF_POSSIBLE),|| true) || { echo "make: the system tests need root," \
		"because they create namespaces and loop devices: run sudo make test-system" >&2; exit 1; }
	@$(MAKE) --silent $(TEST_READY)
	@PATH="$$PATH:/usr/sbin:/sbin" $(BIN)/python -m pytest --verbose -m system tests/system \
		$(if $(SHORT),--short) $(if $(IF_POSSIBLE),--if-possible)

install-programs: install-from-debian install-from-conda ## install the programs for `make test-system` (needs root): SHORT=1

# The package of nginx also starts a web server on port 80, which the tests do not need.
install-from-debian:
	@test -x /usr/sbin/nginx || { $(APT_INSTALL) nginx-light \
		&& { systemctl disable --now nginx 2>/dev/null || true; }; }
ifndef SHORT
	@command -v buildah >/dev/null || { $(APT_INSTALL) buildah; }
endif

# `base` stands in for the container's base image. It gets wheels, because the build has no network.
install-from-conda: $(BIN)/python
	@command -v micromamba >/dev/null \
		|| { echo "make: install micromamba, which fetches $(strip $(FROM_CONDA))" >&2; exit 1; }
	@$(call into-prefix,$(SYSTEM_PROGRAMS)/servers) $(FROM_CONDA)
ifndef SHORT
	@$(call into-prefix,$(SYSTEM_PROGRAMS)/base) pip \
		python=$$(sed -n 's/^FROM .*python:\([0-9.]*\).*/\1/p' tools/deploy/Containerfile)
	@$(SYSTEM_PROGRAMS)/base/bin/python -m pip download -qq --no-deps --require-hashes \
		--dest $(SYSTEM_PROGRAMS)/base/wheels \
		$$(grep -o 'requirements/[a-z-]*\.txt' tools/deploy/Containerfile | sed 's/^/-r /')
endif

test-lowest: $(BIN)/python ## test the client with the lowest allowed dependency versions
	+@$(call with-lowest,test-lowest-client)

test-pythons: ## run the interpreter-dependent tests with every installed Python from 3.14 on
	+@$(call with-each-python,test-client)

test-client: $(TEST_READY)
	@$(BIN)/python $(QUICK_PYTEST) $(INTERPRETER_TESTS)

test-lowest-client: $(LOWEST_READY)
	@$(LOWEST)/bin/python $(QUICK_PYTEST) $(CLIENT_TESTS)

install-pythons:
	+@$(call with-each-python,install-client)

install-client: $(TEST_READY)

# These installations share .venv, so they must run one after the other.
install-long:
	@$(MAKE) docs
	@$(MAKE) --silent $(PYRIGHT_READY)
	@$(MAKE) --silent $(ANALYSIS_READY)

compiled-clients:
	+@$(call with-lowest,compiled-lowest-client)
	+@$(call with-each-python,compiled-client)

# Makes a target in a separate environment for each of PYTHONS.
with-each-python = $(foreach python,$(PYTHONS), \
	$(MAKE) VENV=$(VENV)/$(notdir $(python)) PYTHON=$(python) $(1) &&) true

# Makes a target that uses the environment with the lowest versions.
with-lowest = $(if $(PYTHON_FOR_LOWEST),$(MAKE) LOWEST_PYTHON=$(PYTHON_FOR_LOWEST) $(1), \
	echo "The lowest versions of the dependencies are tested only with Python 3.14")

check: lint types imports ## run the linters, the type checker and the import rules

docs: $(DOCS_READY) ## build the manual as a searchable site in build/docs
	@$(BIN)/python tools/site/build_site.py build/docs
	@echo "Open build/docs/index.html in a browser."

up: $(RUN_READY) ## run a dev cluster of three nodes until Ctrl-C: SECURE=1
	@$(BIN)/dyn-cli dev up $(if $(SECURE),--secure)

bench: $(TEST_READY) ## run the standard benchmarks on three local nodes: OPTIONS=
	@$(BIN)/python -m bench standard $(OPTIONS)

bench-analysis: $(ANALYSIS_READY) ## compare reading a bucket into Dask with a scan: OPTIONS=
	@$(BIN)/python -m bench analysis $(OPTIONS)

bench-backups: $(RUN_READY) ## measure backups, restores, exports and imports: OPTIONS=
	@$(BIN)/python -m bench backups $(OPTIONS)

bench-compare: $(RUN_READY) ## compare this tree's speed with the baseline or a commit: THAN= OPTIONS=
	@$(BIN)/python -m bench commits $(if $(THAN),--than $(THAN)) $(OPTIONS)

bench-embedded: $(PEERS_READY) ## compare the embedded store with diskcache and fakeredis: OPTIONS=
	@$(BIN)/python -m bench embedded $(OPTIONS)

bench-everyday: $(TEST_READY) ## measure the CPU time of common calls: OPTIONS=
	@$(BIN)/python -m bench everyday $(OPTIONS)

bench-partitions: $(RUN_READY) ## measure three nodes with different numbers of partitions: OPTIONS=
	@$(BIN)/python -m bench partitions $(OPTIONS)

bench-peers: $(PEERS_READY) ## compare the store with etcd and Valkey (takes minutes): OPTIONS=
	@$(BIN)/python -m bench peers $(OPTIONS)

bench-regions: $(RUN_READY) ## measure two regions with a delayed link (takes minutes): OPTIONS=
	@$(BIN)/python -m bench regions $(OPTIONS)

SEED ?= 1
FROM ?= 1
DURATION ?= 60
NODES ?= 5
FAULTS ?= bounded
WORKLOADS ?= standard

sim: $(RUN_READY) ## simulate a cluster: SEED= DURATION= NODES= FAULTS= WORKLOADS= TOPOLOGY=
	@$(BIN)/python -m dynamo_py.testing one --seed $(SEED) --duration $(DURATION) \
		--nodes $(NODES) --faults $(FAULTS) --workloads $(WORKLOADS) \
		--topology $(or $(TOPOLOGY),mixed)

sim-many: $(RUN_READY) ## simulate many seeds: COUNT= FROM= DURATION= NODES= FAULTS= WORKLOADS= TOPOLOGY=
	@$(BIN)/python -m dynamo_py.testing many --count $(or $(COUNT),300) --from $(FROM) \
		--duration $(DURATION) --nodes $(NODES) --faults $(FAULTS) --workloads $(WORKLOADS) \
		--topology $(or $(TOPOLOGY),mixed)

sim-same: $(RUN_READY) ## check that each seed runs the same in two processes: COUNT= FROM=
	@$(BIN)/python -m dynamo_py.testing same --count $(or $(COUNT),50) --from $(FROM)

sim-mutants: $(RUN_READY) ## count the seeds that find each planted bug: COUNT=
	@$(BIN)/python -m studies.mutants --count $(or $(COUNT),40)

# The extras' files are constrained by the others, so that all of them fit into one environment.
LOCK = uv pip compile --quiet --universal --python-version 3.14 --generate-hashes --no-header $(OPTIONS)
BESIDE_DEV := -c requirements/runtime.txt -c requirements/dev.txt

lock: ## regenerate the hashed requirements files (needs uv): OPTIONS=--upgrade
	$(LOCK) pyproject.toml --group build -o requirements/runtime.txt
	$(LOCK) pyproject.toml --group dev -c requirements/runtime.txt -o requirements/dev.txt
	for group in uring pip pyright; do \
		$(LOCK) --group $$group -o requirements/$$group.txt || exit; done
	for group in object-store peers docs; do \
		$(LOCK) --group $$group $(BESIDE_DEV) -o requirements/$$group.txt || exit; done
	$(LOCK) --group analysis $(BESIDE_DEV) -c requirements/docs.txt -o requirements/analysis.txt

clean: ## remove the virtual environment, caches and build products
	rm -rf $(VENV) build dist .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache
	find dynamo_py ring gossip tools tests -name __pycache__ -type d -prune -exec rm -rf {} +

lint: ruff $(ASYNC_CHECKED)

ruff: $(TEST_READY)
	@$(BIN)/ruff check --quiet .

# Checks only the files that changed since the last successful run. Tests are left to ruff's rules.
$(ASYNC_CHECKED): $(ASYNC_SOURCES) tools/async_rules.py $(TEST_READY)
	@printf '%s\n' $(if $(filter-out $(ASYNC_SOURCES),$?),$(ASYNC_SOURCES),$?) \
		| xargs -n 50 -P 2 $(BIN)/python tools/async_rules.py
	@touch $@

types: $(TEST_READY)
	@$(BIN)/mypy --no-error-summary

imports: $(TEST_READY)
	@$(BIN)/lint-imports --no-logo

# Compiles the tests once after an installation. Otherwise, every test process would compile all of
# them. Later runs compile only the files that have changed.
$(COMPILED): $(TEST_READY)
	@$(call collect,$(VENV))
	@touch $@

compiled-client: $(TEST_READY)
	@$(call collect,$(VENV),$(INTERPRETER_TESTS))

compiled-lowest-client: $(LOWEST_READY)
	@$(call collect,$(LOWEST),$(CLIENT_TESTS))

collect = found=$$($(1)/bin/python -m pytest -qq --collect-only $(2) 2>&1) \
	|| { echo "$$found"; exit 1; }

tests: $(TEST_READY)
	@$(BIN)/python $(QUICK_PYTEST) -m "not (slow or long)"

# Recreates the environment if it is incomplete, or if its Python is missing or too old.
$(BIN)/python: $(if $(wildcard $(VENV)/lib/python3.1[123]),outdated-python)
	@python="$(PYTHON)"; \
	test -n "$$python" || { echo "make: no Python 3.14 or 3.15 with venv found:" \
		"install one, or say make PYTHON=/path/to/python3" >&2; exit 1; }; \
	echo "Setting up $(VENV) with $$python"; \
	"$$python" -m venv --clear $(VENV)
	@$(INSTALL) --require-hashes -r requirements/pip.txt \
		|| echo "Going on with the pip that came with Python, which takes twice as long"

# caio makes commits faster. It is optional, because only some systems have a wheel for it.
$(RUN_READY): $(BIN)/python requirements/runtime.txt requirements/uring.txt pyproject.toml
	@$(INSTALL) --require-hashes -r requirements/runtime.txt
	@$(INSTALL) --require-hashes --only-binary=:all: -r requirements/uring.txt \
		|| echo "Without caio, which is no harm: commits go through a thread"
	@$(INSTALL) --no-build-isolation -e .
	@touch $@

$(TEST_READY): requirements/dev.txt $(RUN_READY)
	@$(INSTALL) --require-hashes -r requirements/dev.txt
	@touch $@

$(PEERS_READY): requirements/peers.txt $(TEST_READY)
	@$(INSTALL) --require-hashes -r requirements/peers.txt
	@touch $@

$(DOCS_READY): requirements/docs.txt $(RUN_READY)
	@$(INSTALL) --require-hashes -r requirements/docs.txt
	@touch $@

$(PYRIGHT_READY): requirements/pyright.txt $(RUN_READY)
	@$(INSTALL) --require-hashes -r requirements/pyright.txt
	@touch $@

$(ANALYSIS_READY): requirements/analysis.txt $(TEST_READY)
	@$(INSTALL) --require-hashes -r requirements/analysis.txt
	@touch $@

$(LOWEST_READY): $(BIN)/python pyproject.toml requirements/dev.txt
	@$(LOWEST_PYTHON) -m venv --clear --without-pip $(LOWEST)
	@sed -n -e '/^dask = /d; /^ray = /d' \
		-e '/^dependencies = /,/^.project.entry/s/.*"\([^">]*\)>=\([0-9.]*\)".*/\1==\2/p' \
		pyproject.toml > $(LOWEST)/requirements.txt
	@grep -oE '^(editables|hatchling|hypothesis|pytest(-trio|-xdist)?)==[^ ]+' \
		requirements/runtime.txt requirements/dev.txt --no-filename >> $(LOWEST)/requirements.txt
	@$(LOWEST_INSTALL) -r $(LOWEST)/requirements.txt
	@$(LOWEST_INSTALL) --no-deps --no-build-isolation -e .
	@touch $@
