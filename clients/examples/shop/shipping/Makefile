LIBRARY := ../../../java
export MAVEN_OPTS += -XX:TieredStopAtLevel=1

.PHONY: build lint library clean

build: build/run

# The starter comes from this checkout, and not from the developer's Maven repository.
build/run: pom.xml run.sh $(shell find src -type f) $(LIBRARY)/build/repository/.installed
	mvn --batch-mode --quiet -Dmaven.repo.local.head=$(abspath $(LIBRARY))/build/repository package -Dmaven.test.skip
	install -m 755 run.sh $@

$(LIBRARY)/build/repository/.installed: library ;

library:
	$(MAKE) --no-print-directory -C $(LIBRARY) repository

lint: build
	$(MAKE) --no-print-directory -C $(LIBRARY) style

clean:
	rm -rf build
