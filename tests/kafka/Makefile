# Builds and lints the client programs that `make test-kafka` runs. Needs Go, Java and Maven.

MAVEN := mvn --batch-mode --quiet --file java/pom.xml
# A build is over before the optimizing compiler pays off.
export MAVEN_OPTS += -XX:TieredStopAtLevel=1 -XX:+UseSerialGC
JAVA_SOURCES := $(wildcard java/src/*.java)

.PHONY: programs go-program lint format clean

programs: go-program build/classes/ToolRunner.class

# The go command knows what is up to date.
go-program:
	cd go && go test -c -o ../build/franz-go

build/jars/.copied: java/pom.xml
	rm -rf $(@D)
	$(MAVEN) dependency:copy-dependencies -DoutputDirectory=$(CURDIR)/$(@D)
	touch $@

build/classes/ToolRunner.class: build/jars/.copied $(JAVA_SOURCES)
	rm -rf $(@D)
	javac -J-XX:TieredStopAtLevel=1 --release 25 -proc:none -Xlint:all,-path -Werror -cp 'build/jars/*' -d $(@D) $(JAVA_SOURCES)

# The exhaustive tests build these themselves: build/streams/classes and build/flink/classes.
.PRECIOUS: build/%/jars/.copied
build/%/jars/.copied: java/%.xml
	rm -rf $(@D)
	mvn --batch-mode --quiet --file $< dependency:copy-dependencies -DoutputDirectory=$(CURDIR)/$(@D)
	touch $@

build/%/classes: build/%/jars/.copied $(wildcard java/src/*/*.java)
	rm -rf $@
	javac -J-XX:TieredStopAtLevel=1 --release 25 -proc:none -cp 'build/$*/jars/*' -d $@ java/src/$*/*.java

lint:
	@unformatted=$$(gofmt -l go) && test -z "$$unformatted" || { echo "run make format: $$unformatted"; exit 1; }
	cd go && go vet ./... && go tool -modfile=../../../clients/go/tools.mod staticcheck ./... && go mod tidy -diff
	$(MAVEN) spotless:check checkstyle:check

format:
	gofmt -w go
	$(MAVEN) spotless:apply

clean:
	rm -rf build java/target
