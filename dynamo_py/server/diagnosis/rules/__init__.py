"""The rules, by subject. Each module's ``findings`` is a pure function of a `Situation`."""
