"""The `export` and `import` commands, which move keys to and from files, and in from other
databases."""
