"""How values, times and files are read and written, for the command line, HTTP, bridges and archives.

=================================== ==========================================================
modules                             own
=================================== ==========================================================
`values`                            what the bytes of a value mean
`page_values`                       a value in a page's JSON, and back
`record_json`, `record_table`       a record as JSON, and as a row with a column for each field
`table_columns`                     a block of such rows, column by column
`message_parts`                     the parts of a ZeroMQ message after the second
`row_versions`                      which version of a table's row or a window's result is the newest
`newest_windows`                    which of a key's windows is its last value
`decimals`                          which strings are exact numbers
`view_types`                        the SQL types of a view's fields
`fields`, `filters`                 the fields of a value, and the filter language
`record_format`, `text_input`       records as lines and as JSON Lines, in and out
`times`, `zones`, `escapes`         times, zones and escapes as people write them
`datetimes`                         the one parser of a date and time in text
`file_text`, `rows`, `row_times`    a file's text, its rows, and the time of each row
`row_keys`                          the key of a row whose key field is a number
`csv_…`, `cells`, `columns`         CSV, in and out
`json_…`                            JSON objects in a file
`parquet_…`                         Parquet, in and out
=================================== ==========================================================
"""
