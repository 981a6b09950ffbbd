# `buf lint` and `buf breaking`; both work offline, there are no remote dependencies.
version: v2
modules:
  - path: .
lint:
  use:
    - STANDARD
breaking:
  use:
    - FILE
    - FIELD_NO_DELETE_UNLESS_NUMBER_RESERVED
  # No application has code generated from the internal protos. They may lose what neither a
  # supported release nor stored data uses, as long as a field's number is never used again.
  ignore_only:
    ENUM_NO_DELETE:
      - cluster
      - node
    FIELD_NO_DELETE:
      - cluster
      - node
    # In 0.9.0 `principal` is a LoginResponse, which begins with the fields of LoginPrincipal.
    FIELD_SAME_TYPE:
      - node/v1/group_deletion.proto
    FILE_NO_DELETE:
      - cluster
      - node
    MESSAGE_NO_DELETE:
      - cluster
      - node
