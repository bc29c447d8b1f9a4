"""Compares merging by field with a naive model.

    PYTHONPATH=tests/helpers python -m fuzzers.field_histories --count 100000

Each history has a few writers with different models, who open forms, save them late, update,
overwrite and delete one object. They use the real client on replicas that have skewed clocks, and
that exchange their records only now and then (`replicas`). The model (`naive`) keeps every edit as
an operation, and knows nothing of contexts, hashes or siblings. `histories` compares the two.
"""
