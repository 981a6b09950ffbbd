BIN := node_modules/.bin
INSTALLED := node_modules/.package-lock.json

.PHONY: build lint library

build: library $(INSTALLED) build/run

lint: library $(INSTALLED)
	$(BIN)/prettier --log-level warn --check .
	$(BIN)/tsc

library:
	$(MAKE) --no-print-directory -C ../../../typescript library

$(INSTALLED): package.json package-lock.json | library
	npm ci --no-audit --no-fund --ignore-scripts
	touch $@

# Node.js runs TypeScript as it is.
build/run:
	mkdir -p build
	printf '#!/bin/sh\nexec node "$$(dirname "$$0")/../front.ts"\n' > $@
	chmod +x $@
