# Builds and lints the client programs that `make test-mqtt` runs. Needs Java, Maven and Node.js.

MAVEN := mvn --batch-mode --quiet --file java/pom.xml
# A build is over before the optimizing compiler pays off.
export MAVEN_OPTS += -XX:TieredStopAtLevel=1 -XX:+UseSerialGC
BIN := node_modules/.bin
INSTALLED := javascript/node_modules/.package-lock.json

.PHONY: programs lint format clean

programs: $(INSTALLED) build/classes/.compiled

$(INSTALLED): javascript/package.json javascript/package-lock.json
	cd javascript && npm ci --no-audit --no-fund --ignore-scripts
	touch $@

build/jars/.copied: java/pom.xml
	rm -rf $(@D)
	$(MAVEN) dependency:copy-dependencies -DoutputDirectory=$(CURDIR)/$(@D)
	touch $@

build/classes/.compiled: build/jars/.copied $(wildcard java/src/*.java)
	rm -rf $(@D)
	javac -J-XX:TieredStopAtLevel=1 --release 25 -proc:none -Xlint:all,-path,-classfile -Werror \
	  -cp 'build/jars/*' -d $(@D) java/src/*.java
	touch $@

lint: $(INSTALLED)
	cd javascript && $(BIN)/prettier --log-level warn --check . && $(BIN)/eslint --max-warnings 0 .
	$(MAVEN) spotless:check checkstyle:check

format: $(INSTALLED)
	cd javascript && $(BIN)/prettier --log-level warn --write .
	$(MAVEN) spotless:apply

clean:
	rm -rf build java/target javascript/node_modules
