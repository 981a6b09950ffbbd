BIN := node_modules/.bin
INSTALLED := node_modules/.package-lock.json
PROTOS := $(wildcard ../../proto/quorumq/v1/*.proto)
SOURCES := $(shell find src adapter test -name '*.ts' -not -path 'src/gen/*')

.PHONY: adapter package library lint test format clean

adapter: build/adapter

# Makes build/quorumq-client-VERSION.tgz.
package: library
	npm pack --silent --ignore-scripts --pack-destination build

library: build/compiled

lint: build/compiled
	$(BIN)/prettier --log-level warn --check .
	$(BIN)/eslint --max-warnings 0 src adapter test

test: build/compiled
	node --test dist/test/*.test.js

format: $(INSTALLED)
	$(BIN)/prettier --log-level warn --write .

clean:
	rm -rf build dist src/gen node_modules LICENSE *.tgz

$(INSTALLED): package.json package-lock.json
	npm ci --no-audit --no-fund --ignore-scripts
	touch $@

# Compiling is also the type check.
build/compiled: $(INSTALLED) build.js buf.gen.yaml tsconfig.json $(PROTOS) $(SOURCES)
	node build.js
	mkdir -p build
	touch $@

build/adapter: build/compiled
	printf '#!/bin/sh\nexec node --expose-gc "$$(dirname "$$0")/../dist/adapter/main.js"\n' > $@
	chmod +x $@
