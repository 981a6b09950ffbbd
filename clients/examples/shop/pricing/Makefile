PYTHON ?= python3.15
RUFF ?= ../../../../.venv/bin/ruff
LIBRARY := $(wildcard ../../../python/quorumq/*.py ../../../../proto/quorumq/v1/*.proto)

.PHONY: build lint

build: build/run

lint:
	$(RUFF) check --quiet .
	$(RUFF) format --quiet --check .

build/run: requirements.txt $(LIBRARY)
	$(PYTHON) -m venv --clear --without-pip build/.venv
	$(PYTHON) -m pip --disable-pip-version-check --quiet --python build/.venv install --no-compile --requirement requirements.txt
	printf '#!/bin/sh\nhere=$$(dirname "$$0")\nexec "$$here/.venv/bin/python" "$$here/../pricing.py"\n' > $@
	chmod +x $@
