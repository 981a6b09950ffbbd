# The repository's .venv has the server, and so Python 3.14. These targets do without it.
PYTHON ?= python3.15
# The folders are hidden so that tools which search the source tree skip them.
TOOLS := build/.tools
INSTALLED := build/.installed
PIP := -m pip --disable-pip-version-check --quiet
SOURCES := pyproject.toml hatch_build.py README.md $(wildcard quorumq/*.py quorumq/testing/*.py ../../proto/quorumq/v1/*.proto)
BUILD_REQUIREMENTS := import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["build-system"]["requires"], sep="\n")

.PHONY: package adapter clean

# Makes the wheel and the source distribution in build/.
package: build/packaged

# Installs the wheel without the server, for the conformance adapter and the README's programs.
adapter: $(INSTALLED)/complete

clean:
	rm -rf build

$(TOOLS)/complete: pyproject.toml
	$(PYTHON) -m venv --clear --without-pip $(TOOLS)
	$(PYTHON) -c '$(BUILD_REQUIREMENTS)' > $(TOOLS)/requirements.txt
	$(PYTHON) $(PIP) --python $(TOOLS) install --no-compile --requirement $(TOOLS)/requirements.txt
	touch $@

build/packaged: $(TOOLS)/complete $(SOURCES)
	rm -f build/*.whl build/*.tar.gz
	$(TOOLS)/bin/python -m hatchling build --directory build
	touch $@

$(INSTALLED)/complete: build/packaged
	$(PYTHON) -m venv --clear --without-pip $(INSTALLED)
	$(PYTHON) $(PIP) --python $(INSTALLED) install --no-compile --group test "$$(echo build/*.whl)[json,otel]"
	touch $@
