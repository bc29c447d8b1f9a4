"""The rules, by subject. Each module's ``findings`` is a pure function of a `Situation`.

Start with `outages`, which covers dead machines and nodes. `suffering` runs last.
"""
