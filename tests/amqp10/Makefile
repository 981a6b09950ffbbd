# Builds and lints the client programs that `make test-amqp10` runs. Needs Go, Java, Maven, Node.js
# and a C compiler.

PY ?= $(abspath ../../.venv/bin/python)
MAVEN := mvn --batch-mode --quiet --file java/pom.xml
# A build is over before the optimizing compiler pays off.
export MAVEN_OPTS += -XX:TieredStopAtLevel=1 -XX:+UseSerialGC
BIN := node_modules/.bin
INSTALLED := javascript/node_modules/.package-lock.json

.PHONY: programs go-program lint format clean

programs: go-program $(INSTALLED) build/classes/.compiled build/python/.installed

# The go command knows what is up to date.
go-program:
	cd go && go build -buildvcs=false -o ../build/go-client

$(INSTALLED): javascript/package.json javascript/package-lock.json
	cd javascript && npm ci --no-audit --no-fund --ignore-scripts
	touch $@

build/jars/.copied: java/pom.xml
	rm -rf $(@D)
	$(MAVEN) dependency:copy-dependencies -DoutputDirectory=$(CURDIR)/$(@D)
	touch $@

build/classes/.compiled: build/jars/.copied $(wildcard java/src/*.java)
	rm -rf $(@D)
	javac -J-XX:TieredStopAtLevel=1 --release 25 -proc:none -Xlint:all,-path,-classfile -Werror -cp 'build/jars/*' -d $(@D) java/src/*.java
	touch $@

# Proton has no wheels for Linux, and compiles much faster without optimization.
build/python/.installed: requirements.txt
	rm -rf $(@D)
	CFLAGS='-O0 -g0' $(PY) -m pip install --quiet --disable-pip-version-check --no-cache-dir --no-deps --target $(@D) -r $<
	touch $@

lint: $(INSTALLED)
	@unformatted=$$(gofmt -l go) && test -z "$$unformatted" || { echo "run make format: $$unformatted"; exit 1; }
	cd go && go vet ./... && go mod tidy -diff
	cd javascript && $(BIN)/prettier --log-level warn --check . && $(BIN)/eslint --max-warnings 0 .
	$(MAVEN) spotless:check checkstyle:check

format: $(INSTALLED)
	gofmt -w go
	cd javascript && $(BIN)/prettier --log-level warn --write .
	$(MAVEN) spotless:apply

clean:
	rm -rf build java/target javascript/node_modules
