"""Applies ``resolver="fields"`` to a client's reads and writes. Read the modules in this order:

- `reads` merges the siblings, and gives the context its baseline.
- `notes` records how the reader's codec has shown the stored object.
- `edits` finds the fields that a writer has changed, and keeps the stored text of all others.
- `puts` decides whether a put has to read the key first.
- `merges` stores the merged value, so that the siblings do not pile up.
- `guesses` warns if one of these steps may have lost the content of a field.
- `computed` warns about a model whose computed fields a merge can leave outdated.

A *digest* is the hash of one field's content. A *baseline* holds the digests and change times of
the fields that a client has read. It travels in the context, so that a put can tell which fields it
changes. A value's *form* is the way in which its library stores bytes and durations, and its *mark*
records that form (see `dynamo_py.client.values.stored_forms`).
"""
