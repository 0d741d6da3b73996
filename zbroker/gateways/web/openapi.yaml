openapi: 3.1.0
info:
  title: zbroker web
  version: set when it is served
  description: >-
    Writes and reads zbroker's topics and tables. Unknown query parameters are refused, unless their names begin with an
    underscore, or a write has a parameter of `--ignore-parameter`. A body may be compressed with gzip.
    If the cluster has keys, the user name and the password are `user` and `secret` of a key file.
security:
  - keyFile: []

paths:
  /topics:
    get:
      operationId: listTopics
      summary: The topics that the user may see
      responses:
        "200":
          description: The topics, sorted by name
          content:
            application/json:
              schema:
                type: object
                required: [topics]
                properties:
                  topics:
                    type: array
                    items:
                      type: object
                      required: [name, partitions, cleanup]
                      properties:
                        name: {type: string}
                        partitions: {type: integer}
                        cleanup: {type: string}
        4XX: {$ref: "#/components/responses/Refused"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /topics/{topic}:
    post:
      operationId: writeValue
      summary: Writes the body as one record's value, whatever its content type
      parameters:
        - $ref: "#/components/parameters/idempotencyKey"
        - $ref: "#/components/parameters/topic"
        - {name: key, in: query, description: The record's key, schema: {type: string}}
        - name: partition
          in: query
          description: By default the key's partition
          schema: {$ref: "#/components/schemas/Partition"}
        - {name: timestamp, in: query, description: By default the present, schema: {$ref: "#/components/schemas/Timestamp"}}
      requestBody: {$ref: "#/components/requestBodies/Value"}
      responses:
        "200": {$ref: "#/components/responses/Written"}
        4XX: {$ref: "#/components/responses/Refused"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/OutcomeUnknown"}

  /topics/{topic}/records:
    parameters:
      - $ref: "#/components/parameters/topic"
    post:
      operationId: writeRecords
      summary: Writes many records, given as a list or as JSON Lines
      description: If any record fails, the answer is an error that has `outcomes` too. The other records are stored.
      parameters:
        - $ref: "#/components/parameters/idempotencyKey"
      requestBody:
        content:
          application/json:
            schema:
              anyOf:
                - {type: array, maxItems: 10000, items: {$ref: "#/components/schemas/NewRecord"}}
                - $ref: "#/components/schemas/NewRecord"
                - description: A page as it was read
                  type: object
                  required: [records]
                  additionalProperties: false
                  properties:
                    records: {type: array, maxItems: 10000, items: {$ref: "#/components/schemas/NewRecord"}}
                    gaps: {description: Ignored}
                    next: {type: string, description: Ignored}
                    more: {type: boolean, description: Ignored}
      responses:
        "200":
          description: All records are committed
          content:
            application/json:
              schema:
                type: object
                required: [outcomes]
                properties:
                  outcomes: {type: array, items: {$ref: "#/components/schemas/Place"}}
        4XX: {$ref: "#/components/responses/Refused"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/OutcomeUnknown"}
    get:
      operationId: readPage
      summary: A page of records, the oldest first
      parameters:
        - $ref: "#/components/parameters/from"
        - $ref: "#/components/parameters/until"
        - $ref: "#/components/parameters/last"
        - $ref: "#/components/parameters/key"
        - $ref: "#/components/parameters/filter"
        - $ref: "#/components/parameters/values"
        - $ref: "#/components/parameters/partition"
        - name: limit
          in: query
          description: The most records on the page; 100 by default
          schema: {type: integer, minimum: 1, maximum: 10000}
        - {name: format, in: query, description: By default as `Accept` says, schema: {type: string, enum: [json, csv]}}
      responses:
        "200":
          description: The page
          headers:
            Link: {description: "With CSV: the next page, if there is one", schema: {type: string}}
            Zbroker-Gaps: {description: "With CSV: how many gaps the page has", schema: {type: integer}}
            Zbroker-Warning: {description: "With CSV: says that parts of ZeroMQ messages are left out", schema: {type: string}}
          content:
            application/json:
              schema:
                type: object
                required: [records, gaps, next, more]
                properties:
                  records: {type: array, items: {$ref: "#/components/schemas/Record"}}
                  gaps: {type: array, items: {$ref: "#/components/schemas/Gap"}}
                  next: {type: string, description: The value of `from` that goes on behind this page}
                  more: {type: boolean, description: Whether there are offsets left to read now}
            text/csv:
              schema: {type: string}
        4XX: {$ref: "#/components/responses/Refused"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /events:
    get:
      operationId: followTopics
      summary: Server-sent events, one for each record
      description: >-
        Events of the default type have a `Record`, `gap` has a `Gap`, and `problem` has a `Problem` and ends the stream.
        `end` follows the last record of a stream with `until` or `limit`. While the cluster is away, the stream waits.
      parameters:
        - name: topic
          in: query
          required: true
          description: Names, or patterns such as `sensors.*`
          schema:
            type: array
            minItems: 1
            maxItems: 256
            items: {type: string, pattern: "^[A-Za-z0-9._*-]{1,249}$", not: {pattern: "^(__|\\.\\.?$)"}}
        - $ref: "#/components/parameters/from"
        - $ref: "#/components/parameters/until"
        - $ref: "#/components/parameters/last"
        - $ref: "#/components/parameters/key"
        - $ref: "#/components/parameters/filter"
        - $ref: "#/components/parameters/values"
        - $ref: "#/components/parameters/partition"
        - name: limit
          in: query
          description: The number of records after which the stream ends
          schema: {type: integer, minimum: 1, maximum: 100000000000000000}
        - name: status
          in: query
          description: Adds the event `status`, with `current`, `reason` and the server's `time`, every 2 to 8 seconds
          schema: {type: boolean}
        - name: Last-Event-ID
          in: header
          description: The id of the last event that has arrived. It takes the place of `from` and `last`.
          schema: {type: string}
      responses:
        "200":
          description: The stream
          content:
            text/event-stream: {}
        "204":
          description: The stream with this `Last-Event-ID` has ended
        4XX: {$ref: "#/components/responses/Refused"}

  /tables/{topic}/{key}:
    parameters:
      - $ref: "#/components/parameters/topic"
      - {name: key, in: path, required: true, schema: {type: string, minLength: 1}}
      - name: If-None-Match
        in: header
        description: An ETag that the key must not have, or `*` if it must have no value
        schema: {type: string}
    get:
      operationId: getKey
      summary: A key's record
      parameters:
        - $ref: "#/components/parameters/values"
      responses:
        "200":
          description: The record, whose offset is the key's revision
          headers:
            ETag: {required: true, schema: {type: string}}
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Record"}
        "304":
          description: The key still has this ETag
        4XX: {$ref: "#/components/responses/Refused"}
        "503": {$ref: "#/components/responses/Unavailable"}
    put:
      operationId: putKey
      summary: Sets a key's value to the body
      parameters:
        - $ref: "#/components/parameters/idempotencyKey"
        - $ref: "#/components/parameters/ifMatch"
      requestBody: {$ref: "#/components/requestBodies/Value"}
      responses:
        "200": {$ref: "#/components/responses/Written"}
        4XX: {$ref: "#/components/responses/Refused"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/OutcomeUnknown"}
    delete:
      operationId: deleteKey
      summary: Removes a key's value, if it has one
      parameters:
        - $ref: "#/components/parameters/idempotencyKey"
        - $ref: "#/components/parameters/ifMatch"
      responses:
        "200": {$ref: "#/components/responses/Written"}
        4XX: {$ref: "#/components/responses/Refused"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/OutcomeUnknown"}

  /health:
    get:
      operationId: checkHealth
      summary: Whether the cluster answers
      security: []
      responses:
        "200":
          description: A node has answered
          content:
            application/json:
              schema:
                type: object
                required: [status, current, reason]
                properties:
                  status: {const: ok}
                  current: {type: [boolean, "null"], description: Whether the partitions can be read and written}
                  reason: {enum: [null, unreachable, unavailable, unknown]}
        4XX: {$ref: "#/components/responses/Refused"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /openapi.json:
    get:
      operationId: describe
      summary: This description
      security: []
      responses:
        "200":
          description: OpenAPI 3.1
          content:
            application/json:
              schema: {type: object}
        4XX: {$ref: "#/components/responses/Refused"}

components:
  securitySchemes:
    keyFile: {type: http, scheme: basic}

  parameters:
    idempotencyKey:
      name: Idempotency-Key
      in: header
      description: Makes the write safe to repeat at this server for 15 minutes. The same key with another body gets 422
      schema: {type: string, pattern: '[^" \t]|"[ \t]+"'}
    topic:
      name: topic
      in: path
      required: true
      schema: {type: string, pattern: "^[A-Za-z0-9._-]{1,249}$", not: {pattern: "^(__|\\.\\.?$)"}}
    from:
      name: from
      in: query
      description: >-
        `earliest` (the default of a page), `latest` (the default of a stream), `last-values`, an offset, a time in ISO
        8601, how long ago (`-1h`), a page's `next`, or an event's id
      schema: {type: string, examples: [earliest, last-values, -1h]}
    until:
      name: until
      in: query
      description: "Where reading ends, exclusively: `latest`, an offset, a time in ISO 8601, or how long ago"
      schema: {type: string, examples: [latest]}
    last:
      name: last
      in: query
      description: Begin with the newest so many matching records, counted over all partitions
      schema: {type: integer, minimum: 1, maximum: 10000}
    key: {name: key, in: query, description: Only records with this key, schema: {type: string}}
    values:
      name: values
      in: query
      description: With `text`, `value` is the stored text, and `value_base64` has other bytes. Not for CSV.
      schema: {type: string, enum: [json, text], default: json}
    filter:
      name: filter
      in: query
      description: Only records that pass this filter, in the console's language
      schema: {type: string, maxLength: 2000, examples: [celsius > 90]}
    partition:
      name: partition
      in: query
      description: Only this partition
      schema: {$ref: "#/components/schemas/Partition"}
    ifMatch:
      name: If-Match
      in: header
      description: The ETag or the revision that the key must have, or `*` if it must have a value
      schema: {type: string}

  requestBodies:
    Value:
      description: Any bytes, up to 8 MiB and the topic's `max_batch`
      content:
        application/octet-stream: {}

  responses:
    Written:
      description: The record is committed
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Place"}
    Refused:
      description: >-
        400 malformed, 401 no or wrong credentials, 403 no right or a foreign origin, 404 no such topic, partition or
        key, 405 another method, 408 too slow, 409 CSV without `limit` would lack damaged records, 411 no Content-Length,
        412 a condition does not hold, 413 too large, 415 compressed, 422 the topic refuses the record,
        429 too many requests, 431 too many headers
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/Problem"}
    Unavailable:
      description: The cluster cannot serve the request now
      headers:
        Retry-After: {schema: {type: integer}}
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/Problem"}
    OutcomeUnknown:
      description: The write may or may not have been made
      content:
        application/problem+json:
          schema: {$ref: "#/components/schemas/Problem"}

  schemas:
    Partition: {type: integer, minimum: 0, maximum: 4095}
    Timestamp:
      description: Milliseconds since the epoch. Numbers that look like seconds are refused.
      type: integer
      anyOf:
        - {minimum: 0, maximum: 1419999999}
        - {minimum: 2520000000, maximum: 99999999999999}
    Text:
      description: Text, bytes that are not UTF-8, or nothing
      anyOf:
        - {type: [string, "null"]}
        - type: object
          required: [base64]
          additionalProperties: false
          properties:
            base64: {type: string, pattern: "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$"}
    Base64: {type: [string, "null"], pattern: "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$"}
    Headers:
      type: array
      items:
        type: array
        minItems: 2
        maxItems: 2
        prefixItems: [{type: string}, {$ref: "#/components/schemas/Text"}]
    NewRecord:
      type: object
      anyOf:
        - {required: [value]}
        - {required: [value_text], properties: {value_text: {type: string}}}
        - {required: [value_base64], properties: {value_base64: {type: string}}}
      not:
        description: Fields that contradict each other
        anyOf:
          - {required: [key, key_base64], properties: {key: {type: [string, object]}, key_base64: {type: string}}}
          - {required: [value_text, value_base64], properties: {value_text: {type: string}, value_base64: {type: string}}}
          - {required: [value_text, object_base64], properties: {value_text: {type: string}, object_base64: {type: string, minLength: 1}}}
          - {required: [value, value_text], properties: {value: {type: "null"}, value_text: {type: string}}}
          - {required: [value, value_base64], properties: {value: {type: "null"}, value_base64: {type: string}}}
          - {required: [value, object_base64], properties: {value: {type: "null"}, object_base64: {type: string, minLength: 1}}}
      additionalProperties: false
      properties:
        value:
          description: A string is stored as its text, null as a tombstone, and other JSON in the topic's encoding
          anyOf:
            - $ref: "#/components/schemas/Text"
            - {type: object, propertyNames: {not: {pattern: "^[Bb][Aa][Ss][Ee]6"}}}
            - {type: [number, boolean, array]}
        value_text: {type: [string, "null"], description: "Stored in place of `value`, unless `value` was changed"}
        value_base64: {$ref: "#/components/schemas/Base64", description: "Like `value_text`, for other bytes"}
        object_base64: {$ref: "#/components/schemas/Base64", description: "Like `value_text`, for the bytes of an object"}
        key_base64: {$ref: "#/components/schemas/Base64", description: In place of `key`}
        key: {$ref: "#/components/schemas/Text"}
        headers:
          anyOf:
            - $ref: "#/components/schemas/Headers"
            - {type: [object, "null"], additionalProperties: {$ref: "#/components/schemas/Text"}}
        timestamp: {anyOf: [{$ref: "#/components/schemas/Timestamp"}, {type: "null"}]}
        partition: {anyOf: [{$ref: "#/components/schemas/Partition"}, {type: "null"}]}
        topic: {type: [string, "null"], description: Ignored}
        offset: {type: [integer, "null"], description: Ignored}
    Record:
      type: object
      required: [topic, partition, offset, timestamp, headers]
      properties:
        topic: {type: string}
        partition: {type: integer}
        offset: {type: integer}
        timestamp: {type: integer, description: Milliseconds since the epoch}
        key: {type: [string, "null"]}
        key_base64: {type: string, description: In place of `key` if that is not UTF-8}
        value: {description: "JSON, MessagePack and Protobuf as JSON, other text as a string, null for a tombstone"}
        value_text: {type: string, description: "The stored text, where parsing `value` may change it, as for 1.10"}
        value_base64: {type: string, description: In place of `value` or `value_text` for bytes that are not UTF-8}
        object_base64: {type: string, description: The stored bytes of an object that JSON cannot show exactly}
        headers: {$ref: "#/components/schemas/Headers"}
    Place:
      type: object
      required: [partition, offset]
      properties:
        partition: {type: integer}
        offset: {type: integer}
        warning: {type: string, description: Why the stored value may not mean what was intended}
    Gap:
      type: object
      required: [topic, partition, reason, detail]
      properties:
        topic: {type: string}
        partition: {type: [integer, "null"]}
        reason: {enum: [deleted, damaged, diverged, topic_deleted, topic_changed]}
        detail: {type: string}
    Problem:
      type: object
      required: [title, status, code, detail, outcome_unknown]
      properties:
        title: {type: string}
        status: {type: integer}
        code: {type: string, description: The code of zbroker's error}
        detail: {type: string}
        outcome_unknown: {type: boolean}
        field: {type: string, description: "The field that does not fit the topic's schema; empty for the whole value"}
        cause: {type: string, description: Why it does not fit}
        outcomes:
          description: For each of many records, its place or its error
          type: array
          items:
            anyOf:
              - $ref: "#/components/schemas/Place"
              - {type: object, required: [error], properties: {error: {$ref: "#/components/schemas/Problem"}}}
