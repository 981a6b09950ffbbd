# Builds and lints the client programs that `make test-activemq` runs. Needs Java, Maven and Node.js.

PY ?= $(abspath ../../.venv/bin/python)
MAVEN := mvn --batch-mode --quiet
# A build is over before the optimizing compiler pays off.
export MAVEN_OPTS += -XX:TieredStopAtLevel=1 -XX:+UseSerialGC
JAVAC := javac -J-XX:TieredStopAtLevel=1 --release 25 -proc:none -Xlint:all,-path,-classfile -Werror
BIN := node_modules/.bin
INSTALLED := javascript/node_modules/.package-lock.json
DJANGO := ../../.cache/programs/django/.installed
POMS := java/pom.xml ../../bench/compare/activemq/pom.xml
SOURCES := $(wildcard java/src/*.java)
# ActiveMQ 6 has its API in the package jakarta.jms, and ActiveMQ 5 in javax.jms.
APIS := jakarta javax

.PHONY: programs java-programs lint format clean
.SECONDARY:

programs: $(DJANGO) $(INSTALLED) java-programs build/deployments/classes/.compiled

$(INSTALLED): javascript/package.json javascript/package-lock.json
	cd javascript && npm ci --no-audit --no-fund --ignore-scripts
	touch $@

$(DJANGO): django-requirements.txt
	rm -rf $(@D)
	$(PY) -m pip install --quiet --disable-pip-version-check --no-compile --no-deps --target $(@D) -r $<
	touch $@

java-programs: $(APIS:%=build/%/classes/.compiled)

build/%/jars/.copied: java/pom.xml
	rm -rf $(@D)
	$(MAVEN) --file $< $(addprefix -P,$(filter-out jakarta,$*)) dependency:copy-dependencies -DoutputDirectory=$(CURDIR)/$(@D)
	touch $@

build/%/classes/.compiled: build/%/jars/.copied $(SOURCES)
	rm -rf $(@D) build/$*/src
	mkdir build/$*/src
	@for file in $(notdir $(SOURCES)); do sed 's/jakarta\.jms/$*.jms/' java/src/$$file > build/$*/src/$$file; done
	$(JAVAC) -cp 'build/$*/jars/*' -d $(@D) build/$*/src/*.java
	touch $@

build/deployments/classes/.compiled: build/deployments/jars/.copied $(wildcard java/src/deployments/*.java)
	rm -rf $(@D)
	$(JAVAC) -cp 'build/deployments/jars/*' -d $(@D) java/src/deployments/*.java
	touch $@

lint: $(INSTALLED)
	cd javascript && $(BIN)/prettier --log-level warn --check . && $(BIN)/eslint --max-warnings 0 .
	for pom in $(POMS); do $(MAVEN) --file $$pom spotless:check checkstyle:check || exit; done

format: $(INSTALLED)
	cd javascript && $(BIN)/prettier --log-level warn --write .
	for pom in $(POMS); do $(MAVEN) --file $$pom spotless:apply || exit; done

clean:
	rm -rf build $(POMS:pom.xml=target) javascript/node_modules
