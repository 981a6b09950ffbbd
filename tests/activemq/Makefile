# Builds and lints the client programs that `make test-activemq` runs. Needs Java and Maven.

MAVEN := mvn --batch-mode --quiet
# A build is over before the optimizing compiler pays off.
export MAVEN_OPTS += -XX:TieredStopAtLevel=1 -XX:+UseSerialGC
POMS := java/pom.xml ../../bench/compare/activemq/pom.xml
SOURCES := $(wildcard java/src/*.java)
# ActiveMQ 6 has its API in the package jakarta.jms, and ActiveMQ 5 in javax.jms.
APIS := jakarta javax

.PHONY: programs java-programs lint format clean
.SECONDARY:

programs: java-programs

java-programs: $(APIS:%=build/%/classes/.compiled)

build/%/jars/.copied: java/pom.xml
	rm -rf $(@D)
	$(MAVEN) --file $< $(if $(filter javax,$*),-Pjavax) dependency:copy-dependencies -DoutputDirectory=$(CURDIR)/$(@D)
	touch $@

build/%/classes/.compiled: build/%/jars/.copied $(SOURCES)
	rm -rf $(@D) build/$*/src
	mkdir build/$*/src
	@for file in $(notdir $(SOURCES)); do sed 's/jakarta\.jms/$*.jms/' java/src/$$file > build/$*/src/$$file; done
	javac -J-XX:TieredStopAtLevel=1 -encoding UTF-8 --release 17 -proc:none -Xlint:all,-path,-classfile -Werror \
	  -cp 'build/$*/jars/*' -d $(@D) build/$*/src/*.java
	touch $@

lint:
	for pom in $(POMS); do $(MAVEN) --file $$pom spotless:check checkstyle:check || exit; done

format:
	for pom in $(POMS); do $(MAVEN) --file $$pom spotless:apply || exit; done

clean:
	rm -rf build $(POMS:pom.xml=target)
