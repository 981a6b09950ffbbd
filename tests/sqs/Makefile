# Builds and lints the AWS SDK programs that `make test-sqs` runs. Needs Go and Node.js.

PY ?= $(abspath ../../.venv/bin/python)
BIN := node_modules/.bin
INSTALLED := javascript/node_modules/.package-lock.json
QUERY_MODEL := build/query-model/sqs/2012-11-05/service-2.json
PACKAGES := build/tomodachi/.installed build/awscli/.installed

.PHONY: programs go-program lint format clean

programs: go-program $(INSTALLED) $(QUERY_MODEL) $(PACKAGES)

# The go command knows what is up to date.
go-program:
	cd go && go test -c -o ../build/go-sdk

$(INSTALLED): javascript/package.json javascript/package-lock.json
	cd javascript && npm ci --no-audit --no-fund --ignore-scripts
	touch $@

# With the service model of an old release, the current botocore speaks the Query protocol.
$(QUERY_MODEL): query-requirements.txt
	rm -rf build/old-botocore
	$(PY) -m pip install --quiet --disable-pip-version-check --no-deps --no-compile --require-hashes \
	  --target build/old-botocore -r $<
	mkdir -p $(@D)
	cp build/old-botocore/botocore/data/sqs/2012-11-05/service-2.json $@
	rm -rf build/old-botocore

build/%/.installed: %-requirements.txt
	rm -rf $(@D)
	$(PY) -m pip install --quiet --disable-pip-version-check --no-deps --no-compile --target $(@D) -r $<
	touch $@

lint: $(INSTALLED)
	@unformatted=$$(gofmt -l go) && test -z "$$unformatted" || { echo "run make format: $$unformatted"; exit 1; }
	cd go && go vet ./... && go tool -modfile=../../../clients/go/tools.mod staticcheck ./... && go mod tidy -diff
	cd javascript && $(BIN)/prettier --log-level warn --check . && $(BIN)/eslint --max-warnings 0 .

format: $(INSTALLED)
	gofmt -w go
	cd javascript && $(BIN)/prettier --log-level warn --write .

clean:
	rm -rf build javascript/node_modules
