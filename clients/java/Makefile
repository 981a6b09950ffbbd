MAVEN := mvn --batch-mode --quiet
# Builds the starter too. It installs into a repository of its own, in front of the developer's.
MAVEN_BOTH := $(MAVEN) --file .. -Dmaven.repo.local.head=$(CURDIR)/build/repository
# A build is over before the optimizing compiler pays off.
export MAVEN_OPTS += -XX:TieredStopAtLevel=1 -XX:+UseSerialGC

VERSION := $(shell sed -n 's|^  <version>\(.*\)</version>|\1|p' pom.xml)
LIBRARY := pom.xml $(shell find src/main ../../proto/quorumq/v1 -name '*.java' -o -name '*.proto')
ADAPTER := $(shell find src/adapter -type f)
STARTER := ../pom.xml ../spring-boot/pom.xml $(shell find ../spring-boot/src/main -type f)
TESTS := $(shell find src/test ../spring-boot/src/test -type f)
STYLED := $(shell find src ../spring-boot/src ../examples/shop/shipping/src -name '*.java')

.PHONY: adapter repository package style lint test format clean

adapter: build/adapter

# The copy keeps the adapter usable while Maven rebuilds the jar.
build/library.jar: $(LIBRARY)
	$(MAVEN) package dependency:build-classpath -Dmaven.test.skip -Dmdep.outputFile=build/dependencies
	cp target/quorumq-client-$(VERSION).jar $@

build/adapter: build/library.jar $(ADAPTER)
	printf -- '-cp "%s"\n' "$(CURDIR)/build/classes:$(CURDIR)/$<:$$(cat build/dependencies)" > build/arguments
	rm -rf build/classes
	javac -J-XX:TieredStopAtLevel=1 --release 25 -proc:none -Xlint:all,-path -Werror @build/arguments \
		-d build/classes $(filter %.java,$(ADAPTER))
	install -m 755 src/adapter/adapter.sh $@

# A Maven repository with both jars, for the example and the tests of the READMEs.
repository: build/repository/.installed

build/repository/.installed: build/library.jar $(STARTER) $(TESTS)
	$(MAVEN_BOTH) install -DskipTests
	touch $@

# Writes the jars with their sources, Javadoc and POMs to build/.
package:
	$(MAVEN_BOTH) --projects java,spring-boot package javadoc:jar -Dmaven.test.skip
	cp target/*-$(VERSION)*.jar ../spring-boot/target/*-$(VERSION)*.jar build/
	cp pom.xml build/quorumq-client-$(VERSION).pom
	cp ../spring-boot/pom.xml build/quorumq-spring-boot-starter-$(VERSION).pom

style: build/style/.checked

build/style/.checked: ../pom.xml checkstyle.xml $(STYLED)
	$(MAVEN) --file .. --non-recursive spotless:check checkstyle:check
	touch $@

# Compiling is the type check.
lint: adapter repository style

# The starter's tests run `quorumq dev`.
test: export PATH := $(abspath ../../.venv/bin):$(PATH)
test:
	$(MAVEN_BOTH) test

format:
	$(MAVEN) --file .. --non-recursive spotless:apply

clean:
	rm -rf build target ../spring-boot/target
