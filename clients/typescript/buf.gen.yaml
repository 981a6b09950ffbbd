version: v2
clean: true
inputs:
  - directory: ../../proto
    paths:
      - ../../proto/quorumq
plugins:
  - local: [node, node_modules/@bufbuild/protoc-gen-es/bin/protoc-gen-es]
    out: src/gen
    opt:
      - target=ts
      - import_extension=js
