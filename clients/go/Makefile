# The generators and staticcheck are pinned in tools.mod, so that users of the library do not depend on them.
TOOL := go tool -modfile=tools.mod
BUF ?= ../../.venv/bin/buf
PROTO := ../../proto

# Writes quorumqv1/ below the given folder. The comments stay in the protos, and columns.proto serves only Python.
generate_into = $(BUF) build $(PROTO) --path $(PROTO)/quorumq/v1 --exclude-path $(PROTO)/quorumq/v1/columns.proto \
  --exclude-source-info --output - | $(BUF) generate - --output $(1)

.PHONY: adapter lint test format generate clean

# The go command knows what is up to date. Pass ADAPTER_FLAGS=-race to run the conformance suite with the race detector.
adapter:
	go build $(ADAPTER_FLAGS) -o build/adapter ./internal/adapter

lint:
	@unformatted=$$(gofmt -l .) && test -z "$$unformatted" || { echo "run make format: $$unformatted"; exit 1; }
	go vet ./...
	$(TOOL) staticcheck ./...
	go mod tidy -diff
	@rm -rf build/_generated && $(call generate_into,build/_generated)
	@diff -r -x doc.go quorumqv1 build/_generated/quorumqv1 || { echo "quorumqv1 is stale: run make generate"; exit 1; }

TEST_FLAGS ?= -race
# Some tests start the server.
test:
	PATH="$(abspath ../../.venv/bin):$$PATH" go test $(TEST_FLAGS) ./...

format:
	gofmt -w .

generate:
	rm -f quorumqv1/*.pb.go
	$(call generate_into,.)

clean:
	rm -rf build
