# `make help` lists the targets. The stamp files .venv/.installed and .venv/.generated record what
# is up to date.

PYTHON ?= python$(shell cat .python-version)
PY := .venv/bin/python
PROTOS := $(shell find proto -name '*.proto' | LC_ALL=C sort)
# Merely collecting all simulations is slow, so `make test` takes those of the core and CI the rest.
CORE_SIMULATIONS := $(addprefix tests/simulation/,replication produce consume routing coordinator round_trips)
IN_PROCESS_TESTS := tests/conformance tests/unit tests/scenarios tests/tidy tests/fuzz
GENERATOR := clients/python/hatch_build.py
# Container images often set this. Every tool would then compile its modules in each run.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := setup
.PHONY: help setup proto generate lint lint-style lint-types lint-darwin released format test test-integration test-in-process test-all \
  test-summary coverage lint-benchmarks stress test-install test-image test-compatibility \
  stress-simulated stress-real jepsen jepsen-install fuzz adapters shop lint-programs test-clients test-languages test-operations \
  test-sqs test-kafka test-kafka-parity test-amqp test-amqp-parity test-redis test-redis-parity test-benchmarks \
  test-activemq test-activemq-parity test-amqp10 test-amqp10-parity test-mqtt soak demo cluster wheels packages lock clean

help: ## List these targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "make %-19s %s\n", $$1, $$2 }' Makefile

setup: .venv/.installed .venv/.generated ## Create .venv with the locked dependencies and this checkout (default)

# pip would compile every module, on one core. Python compiles the parts of the large tools that are used.
# As with pip, a dependency may have files that do not compile.
INSTALL_LOCKED := $(PY) -m pip install --quiet --disable-pip-version-check --no-compile --require-hashes -r
COMPILE := $(PY) -m compileall -q -j 0
LARGE_TOOLS := celery|graphql|mypy|mypyc|pip|playwright|prompt_toolkit|pygments/lexers|schemathesis|setuptools|wcwidth

$(PY):
	$(PYTHON) -m venv .venv

# The build requirements are in the lock, so that installing the checkout needs no network.
# The client's __init__.py holds the version.
.venv/.installed: requirements.lock pyproject.toml clients/python/quorumq/__init__.py \
  node/console/package-lock.json | $(PY)
	cmp -s requirements.lock $@ || $(INSTALL_LOCKED) requirements.lock
	$(COMPILE) -x 'site-packages/($(LARGE_TOOLS))/' .venv/lib || true
	$(PY) -m pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation --no-index -e .
	cp requirements.lock $@

proto: .venv/.generated ## Regenerate the protobuf modules

# The list of protos is an input too: one that is deleted must take its generated code with it.
.venv/.protos: FORCE | $(PY)
	@echo '$(PROTOS)' | cmp -s - $@ || echo '$(PROTOS)' > $@
FORCE:

# Without the bytecode, every node and test worker that starts first would compile the broker.
.venv/.generated: .venv/.installed .venv/.protos $(PROTOS) $(GENERATOR)
	$(PY) $(GENERATOR) .
	$(COMPILE) -x node_modules cluster node clients/python/quorumq
	touch $@

# Generates the protobuf modules into the tree $(OUT), whether or not they are up to date.
OUT ?= .
generate:
	@$(PY) $(GENERATOR) $(OUT)

lint-style: setup
	.venv/bin/ruff check --quiet .
	.venv/bin/ruff format --quiet --check .

lint: lint-style lint-types ## Check style, types and protobuf compatibility

lint-types: setup
	.venv/bin/mypy
	cd proto && ../.venv/bin/buf lint
	cd proto && ../.venv/bin/buf breaking --against released.binpb

lint-darwin: setup ## Check that the server and the client use no call that macOS lacks
	.venv/bin/mypy --platform darwin --cache-dir .mypy_cache/darwin node cluster clients/python/quorumq

# With each release: what later ones must stay compatible with, on the wire and on disks.
released: setup ## Record this release's protos for the compatibility check
	cd proto && ../.venv/bin/buf build --exclude-source-info --output released.binpb

format: setup ## Format the code and apply lint fixes
	.venv/bin/ruff check --quiet --fix .
	.venv/bin/ruff format --quiet .

# Unmarked tests run in `make test`, `longer` ones in CI, and `exhaustive` ones in `make test-all`.
# Any other test target includes its exhaustive tests if EXHAUSTIVE=1.
QUICK := not longer and not exhaustive
TIER = $(if $(EXHAUSTIVE),exhaustive or not exhaustive,not exhaustive)
BEYOND_QUICK = ($(TIER)) and (longer or exhaustive)

PYTEST = $(PY) -m pytest -q -m '$(TIER)'
# In-process tests are bound by the CPU, so they get one worker per core.
ALL_CORES := --numprocesses auto --maxprocesses 8 --dist worksteal
PYTEST_IN_PROCESS = $(PYTEST) $(ALL_CORES)
# Tests of real nodes often wait for elections and timeouts, so a few run at once even on two
# cores. Each worker shares one cluster between its tests, and a file stays on one worker.
CLUSTERS ?= 3
PYTEST_REAL_NODES = $(PYTEST) --numprocesses $(CLUSTERS) --dist loadfile --max-worker-restart 0

# Ruff runs first, because it takes only seconds. The in-process tests take longest, and use the CPU
# that the real nodes and then mypy leave idle.
test: lint-style ## Run lint and the tests that every change must pass
	@$(MAKE) --no-print-directory --jobs 2 --output-sync=target test-in-process test-integration lint-types

test-integration: setup
	$(PYTEST_REAL_NODES) -m '$(QUICK)' tests/integration

test-in-process: setup
	nice $(PYTEST_IN_PROCESS) -m '$(QUICK)' $(CORE_SIMULATIONS) $(IN_PROCESS_TESTS)

# CONTRIBUTING.md describes the variables.
RUN_STAGES = $(PY) -m tests.stages $(if $(SINCE),--since '$(SINCE)') $(patsubst %,'%',$(STAGES))
test-all: setup ## Run every test in stages, resuming an earlier run on this commit (takes hours)
	$(RUN_STAGES) $(if $(REPEAT_FAILED),--repeat-failed)

test-summary: setup ## List each stage of test-all with its commit and result
	@$(RUN_STAGES) --summary

# Tracing is slow, so this omits the exhaustive tier and allows each test longer.
COVERAGE_TESTS ?= $(addprefix tests/,unit/cluster unit/partition unit/store scenarios simulation) \
  $(wildcard tests/conformance/test_storage_* tests/conformance/test_transport*)
coverage: EXHAUSTIVE =
coverage: setup ## List the branches of replication and storage that COVERAGE_TESTS do not reach
	$(PY) -m coverage erase
	$(PY) -m coverage run -m pytest -q -m '$(TIER)' $(ALL_CORES) --timeout 900 $(COVERAGE_TESTS); \
	  status=$$?; $(PY) -m coverage combine --quiet && $(PY) -m coverage report && exit $$status

# These tests mostly wait.
test-compatibility: CLUSTERS = 4
stress: stress-simulated stress-real ## Run the long tests: more seeds, and faults on real processes

stress-simulated: setup ## Run the simulations that `make test` omits; they use virtual time
	$(PYTEST_IN_PROCESS) -m '$(BEYOND_QUICK)' $(CORE_SIMULATIONS)
	$(PYTEST_IN_PROCESS) $(CORE_SIMULATIONS:%=--ignore %) tests/simulation tests/stress/test_seeds.py

stress-real: setup ## Run the long tests that use real time
	$(PYTEST_IN_PROCESS) -m '$(BEYOND_QUICK)' $(IN_PROCESS_TESTS)
	$(PYTEST_REAL_NODES) -m '$(BEYOND_QUICK) and not simulated' --ignore tests/stress/test_benchmarks.py \
	  tests/stress tests/integration

lint-benchmarks:
	cd bench/compare/amqp_client && test -z "$$(gofmt -l .)" && go vet .

test-benchmarks: CLUSTERS = 2
test-benchmarks: EXHAUSTIVE = 1
test-benchmarks: setup lint-benchmarks ## Run every benchmark scenario at a small size, without judging its figures (needs Go)
	$(PYTEST_REAL_NODES) --dist worksteal tests/stress/test_benchmarks.py

test-install: setup ## Test installation into empty environments (needs a package index)
	$(PYTEST) --numprocesses 2 --dist worksteal tests/install

test-image: setup ## Build the Dockerfile and run its default command (needs root, buildah and debootstrap)
	$(PY) -m pytest -q tests/image

test-compatibility: setup ## Test data and programs of earlier releases (needs the git history)
	$(PYTEST_REAL_NODES) tests/compatibility

# Hosts are network namespaces: Linux and root. jepsen/README.md says more.
jepsen: setup ## Inject faults into real clusters (needs root, Java and Maven)
	$(PY) -m jepsen suite $(if $(EXHAUSTIVE),full,ci)

# A fault run does this itself if necessary.
jepsen-install: setup
	$(PY) -c 'from jepsen.installation import install; install()'

# atheris has wheels for few platforms, so it is kept out of the lock and of the environment.
.venv/fuzz/atheris: | $(PY)
	$(PY) -m pip install --quiet --disable-pip-version-check --target .venv/fuzz 'atheris>=3,<4'

FUZZ_SECONDS ?= 60
FUZZ_MEMORY_MB ?= 512
fuzz: setup .venv/fuzz/atheris ## Fuzz each parser, or those in FUZZ_TARGETS, for FUZZ_SECONDS
	PYTHONPATH=.venv/fuzz $(PY) -m tests.fuzz --seconds $(FUZZ_SECONDS) --memory-mb $(FUZZ_MEMORY_MB) $(FUZZ_TARGETS)

# Each library has a Makefile of its own. Two are built at a time, and never one by two targets.
LIBRARIES := go java typescript
in_libraries = printf '%s\n' $(LIBRARIES) | xargs -P 2 -I % $(MAKE) --no-print-directory -C clients/% $(1)

adapters: setup ## Build the conformance adapters of all client libraries
	$(call in_libraries,adapter)
	$(MAKE) --no-print-directory -C clients/python adapter

shop: adapters ## Build the example shop in clients/examples/shop
	$(MAKE) --no-print-directory -C clients/examples/shop build

lint-programs: shop ## Lint the console, the other languages' libraries and the suites' client programs, and build the latter
	$(MAKE) --no-print-directory -C node/console lint
	$(call in_libraries,lint)
	$(MAKE) --no-print-directory -C clients/examples/shop lint
	for suite in sqs kafka amqp amqp10 redis activemq mqtt; do $(MAKE) --no-print-directory -C tests/$$suite lint programs || exit; done

# For Go's race detector, the standard library and all dependencies are compiled a second time.
test-clients: setup ## Unit-test the Go, Java and TypeScript libraries (needs their toolchains)
	$(call in_libraries,test $(if $(EXHAUSTIVE),,TEST_FLAGS=))

# Some of these tests are bound by the CPU and have deadlines, so nothing else may run beside them.
test-languages: CLUSTERS = 2
test-languages: shop ## Run the conformance suite of all client libraries (needs their toolchains)
	ADAPTER_PYTHON=$(CURDIR)/clients/python/build/.installed/bin/python $(PYTEST_REAL_NODES) tests/languages

# Prometheus, Helm, Kubernetes and SeaweedFS are installed from conda-forge into .cache/programs.
test-operations: setup ## Test the console, deployment files and backups (needs Chromium and micromamba)
	$(PYTEST_REAL_NODES) tests/operations

test-sqs: CLUSTERS = 2
test-sqs: setup ## Test SQS and SNS with AWS SDKs and frameworks (needs Go and Node.js)
	$(MAKE) --no-print-directory -C tests/sqs programs
	$(PYTEST_REAL_NODES) tests/sqs

test-kafka: CLUSTERS = 2
test-kafka: setup ## Test the Kafka protocol with real clients and tools (needs Go, Java, Maven and kcat)
	$(MAKE) --no-print-directory -C tests/kafka programs
	$(PYTEST_REAL_NODES) --ignore tests/kafka/parity tests/kafka

# Apache Kafka is installed from Maven Central into .cache/programs.
test-kafka-parity: setup ## Compare responses with those of Apache Kafka (needs Java and Maven)
	$(PY) -m pytest -q tests/kafka/parity

test-amqp: CLUSTERS = 2
test-amqp: setup ## Test AMQP 0-9-1 with real clients and Celery (needs Java, Maven, Node.js, micromamba and a package index)
	$(MAKE) --no-print-directory -C tests/amqp programs
	$(PYTEST_REAL_NODES) --ignore tests/amqp/parity tests/amqp
	$(PYTEST) tests/amqp/parity/deployments

# RabbitMQ is installed from conda-forge into .cache/programs.
test-amqp-parity: setup ## Compare random method sequences and deployments with RabbitMQ (needs micromamba)
	$(PY) -m pytest -q tests/amqp/parity

test-amqp10: setup ## Test AMQP 1.0 with real clients (needs Go, Java, Maven, Node.js, a C compiler and a package index)
	$(MAKE) --no-print-directory -C tests/amqp10 programs
	$(PYTEST) --ignore tests/amqp10/parity tests/amqp10

test-amqp10-parity: setup ## Compare AMQP 1.0 scenarios with RabbitMQ (needs micromamba)
	$(PY) -m pytest -q tests/amqp10/parity

# Redis, which provides redis-cli, is installed from conda-forge into .cache/programs.
test-redis: setup ## Test Redis Streams with real clients (needs Node.js, micromamba and a package index)
	$(MAKE) --no-print-directory -C tests/redis programs
	$(PYTEST) --ignore tests/redis/parity tests/redis

test-redis-parity: setup ## Compare the replies to random command sequences with those of Redis (needs micromamba)
	$(PY) -m pytest -q tests/redis/parity

test-activemq: CLUSTERS = 2
test-activemq: setup ## Test OpenWire and STOMP with real clients and Spring (needs Java, Maven and Node.js)
	$(MAKE) --no-print-directory -C tests/activemq programs
	$(PYTEST_REAL_NODES) --ignore tests/activemq/parity tests/activemq
	ACTIVEMQ_PARITY_SEEDS=0..4 $(PYTEST) tests/activemq/parity/test_deployments.py

# ActiveMQ is installed from Maven Central, and RabbitMQ for its STOMP plugin from conda-forge.
test-activemq-parity: setup ## Compare JMS and STOMP scenarios, random selectors and deployments with ActiveMQ (needs Java, Maven and micromamba)
	$(MAKE) --no-print-directory -C tests/activemq programs
	$(PY) -m pytest -q tests/activemq/parity

test-mqtt: setup ## Test MQTT with paho, MQTT.js and Mosquitto's tools (needs Java, Maven, Node.js and mosquitto-clients)
	$(MAKE) --no-print-directory -C tests/mqtt programs
	$(PYTEST) tests/mqtt

soak: setup ## Check resource use over an accelerated week of traffic
	$(PY) -m bench soak

demo: setup ## Run the guided demonstration on three local nodes
	$(PY) -m node.cli.demo

cluster: setup ## Run three local nodes until interrupted
	$(PY) -m node.cli.local

WHEELS ?= dist
wheels: setup ## Build the server and client wheels in dist/
	QUORUMQ_REQUIRE_CONSOLE=1 $(PY) -m pip wheel --quiet --no-deps --no-build-isolation --no-index --wheel-dir $(WHEELS) clients/python .

# A Go module is published as its source.
packages: ## Build the client libraries' wheel, npm package and jars in dist/, ready to publish
	for library in python typescript java; do $(MAKE) --no-print-directory -C clients/$$library package || exit; done
	mkdir -p dist
	cp clients/python/build/quorumq-* clients/typescript/build/quorumq-* clients/java/build/quorumq-* dist/

# pip-tools runs in an environment of its own.
REQUIREMENTS = import tomllib; project = tomllib.load(open("pyproject.toml", "rb"))["project"]; \
  print(*project["dependencies"], *project["optional-dependencies"]["dev"], sep="\n")
lock: ## Upgrade the versions in requirements.lock
	$(PYTHON) -m venv .venv/lock
	.venv/lock/bin/python -m pip install --quiet --disable-pip-version-check pip-tools
	$(PYTHON) -c '$(REQUIREMENTS)' > .venv/lock/requirements.in
	CUSTOM_COMPILE_COMMAND='make lock' .venv/lock/bin/pip-compile --quiet --upgrade --generate-hashes \
	  --strip-extras --allow-unsafe --no-emit-index-url --no-emit-trusted-host --no-emit-find-links \
	  --output-file requirements.lock .venv/lock/requirements.in

clean: ## Remove .venv, generated code and caches
	rm -rf .venv clients/python/quorumq/v1 cluster/v1 node/v1 .mypy_cache .ruff_cache .pytest_cache .hypothesis dist
	rm -rf clients/examples/go/gen $(addprefix clients/examples/shop/*/,build node_modules target)
	$(call in_libraries,clean)
	$(MAKE) --no-print-directory -C clients/python clean
	$(MAKE) --no-print-directory -C node/console clean
	$(MAKE) --no-print-directory -C tests/sqs clean
	$(MAKE) --no-print-directory -C tests/kafka clean
	$(MAKE) --no-print-directory -C tests/amqp clean
	$(MAKE) --no-print-directory -C tests/amqp10 clean
	$(MAKE) --no-print-directory -C tests/redis clean
	$(MAKE) --no-print-directory -C tests/activemq clean
	$(MAKE) --no-print-directory -C tests/mqtt clean
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
