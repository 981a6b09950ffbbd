MAVEN := mvn --batch-mode --quiet
# A build is over before the optimizing compiler pays off.
export MAVEN_OPTS += -XX:TieredStopAtLevel=1 -XX:+UseSerialGC

VERSION := $(shell sed -n 's|^  <version>\(.*\)</version>|\1|p' pom.xml)
LIBRARY := pom.xml $(shell find src/main ../../proto/quorumq/v1 -name '*.java' -o -name '*.proto')
ADAPTER := $(shell find src/adapter -type f)

.PHONY: adapter lint test format clean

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

# Building the adapter is its type check.
lint: adapter
	$(MAVEN) spotless:check checkstyle:check test-compile

test:
	$(MAVEN) test

format:
	$(MAVEN) spotless:apply

clean:
	rm -rf build target
