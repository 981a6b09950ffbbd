# Checks the console's JavaScript. Only these targets need Node.js.

PY ?= $(abspath ../../.venv/bin/python)
BIN := node_modules/.bin

.PHONY: lint format clean

# tsc checks a copy without static/vendor, because it would prefer those files to types/vendor.
lint: node_modules/.package-lock.json
	$(BIN)/biome check --error-on-warnings .
	$(PY) types/generate.py > types/api.d.ts
	rm -rf build && mkdir build && cp -R static types tsconfig.json build && rm -rf build/static/vendor
	cd build && ../$(BIN)/tsc
	rm -rf build

format: node_modules/.package-lock.json
	$(BIN)/biome check --write .

node_modules/.package-lock.json: package-lock.json
	npm ci --ignore-scripts --no-audit --no-fund
	touch $@

clean:
	rm -rf build node_modules static/vendor types/api.d.ts
