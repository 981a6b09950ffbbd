# Builds and lints the client programs that `make test-redis` runs. Needs Go, Java, Maven and Node.js.

PY ?= $(abspath ../../.venv/bin/python)
MAVEN := mvn --batch-mode --quiet --file java/pom.xml
# A build is over before the optimizing compiler pays off.
export MAVEN_OPTS += -XX:TieredStopAtLevel=1 -XX:+UseSerialGC
BIN := node_modules/.bin
INSTALLED := javascript/node_modules/.package-lock.json
FASTSTREAM := ../../.cache/programs/faststream/.installed

.PHONY: programs go-program lint format clean

programs: $(INSTALLED) $(FASTSTREAM)
# These take longest to build, and only exhaustive tests use them.
programs: $(if $(EXHAUSTIVE),go-program build/classes/LettuceChecks.class)

# The go command knows what is up to date.
go-program:
	cd go && go test -c -o ../build/go-redis

$(INSTALLED): javascript/package.json javascript/package-lock.json
	cd javascript && npm ci --no-audit --no-fund --ignore-scripts
	touch $@

build/jars/.copied: java/pom.xml
	rm -rf $(@D)
	$(MAVEN) dependency:copy-dependencies -DoutputDirectory=$(CURDIR)/$(@D)
	touch $@

build/classes/LettuceChecks.class: build/jars/.copied java/src/LettuceChecks.java
	rm -rf $(@D)
	javac -J-XX:TieredStopAtLevel=1 --release 25 -proc:none -Xlint:all,-path -Werror -cp 'build/jars/*' -d $(@D) java/src/*.java

$(FASTSTREAM): faststream-requirements.txt
	rm -rf $(@D)
	$(PY) -m pip install --quiet --disable-pip-version-check --no-deps --no-compile --target $(@D) -r $<
	touch $@

lint: $(INSTALLED)
	@unformatted=$$(gofmt -l go) && test -z "$$unformatted" || { echo "run make format: $$unformatted"; exit 1; }
	cd go && go vet ./... && go tool -modfile=../../../clients/go/tools.mod staticcheck ./... && go mod tidy -diff
	cd javascript && $(BIN)/prettier --log-level warn --check . && $(BIN)/eslint --max-warnings 0 .
	$(MAVEN) spotless:check checkstyle:check

format: $(INSTALLED)
	gofmt -w go
	cd javascript && $(BIN)/prettier --log-level warn --write .
	$(MAVEN) spotless:apply

clean:
	rm -rf build java/target javascript/node_modules
