PROGRAMS := front pricing payments shipping

.PHONY: build lint

build lint:
	for program in $(PROGRAMS); do $(MAKE) --no-print-directory -C $$program $@ || exit; done
