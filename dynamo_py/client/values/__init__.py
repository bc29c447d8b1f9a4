"""Converts users' values to bytes and back.

codecs, models, shapes                      start here: codecs, typed buckets and their fields
converters, pydantic_models                 choose and use pydantic or msgspec
constraints, stored_forms, plain_classes    bridge the differences between the two libraries
differences, exact_numbers, unknown_fields  keep a typed bucket from losing data
defaults, origins, replacements, guesses    tell an edit from a default or a new object
array_structs                               warns if an update shortens a struct's array
nesting, standard_json                      limit the depth of JSON; write NaN as a string
pickling                                    sends models to worker processes
"""
