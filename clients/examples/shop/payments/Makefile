.PHONY: build lint

build:
	go build -o build/run .

lint:
	@unformatted=$$(gofmt -l .) && test -z "$$unformatted" || { echo "run gofmt -w: $$unformatted"; exit 1; }
	go vet .
	go mod tidy -diff
