"""The schemas of topics. Pure, and shared by nodes and clients.

- `cost`: which schemas a node takes, and how long a check can last.
- `checker`: whether a value fits, and why not.
- `typed_decoder`: a faster check for plain schemas.
- `mistakes`: misspelt keywords, which JSON Schema would ignore.
- `fields`: a schema's fields as columns.
- `encodings`: whether a client's encoding contradicts a schema.
- `foreign_values`: the advice for values in a format that readers do not take apart.
- `inference`: a schema from values.
- `protobuf`: a Protobuf schema and its decoder, from `descriptors` and `protobuf_decoder`. Only clients use these.
- `protobuf_size`: the limit on the memory of a decoded value.

Importing these modules does not import `jsonschema_rs`. The first `Checker` does.
"""

PROTOC = "protoc --include_imports --descriptor_set_out=NAME.desc NAME.proto"
"""The command that makes a descriptor set, for error messages."""
