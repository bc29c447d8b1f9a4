"""Checks that the CSV reader accounts for every row of generated and of fuzzed files."""
