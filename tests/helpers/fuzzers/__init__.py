"""Programs that check the store with random input for as long as you like.

Run them in the repository's root, as ``PYTHONPATH=tests/helpers python -m fuzzers.NAME``. Tests
import most of their checks, and run them with a few inputs.
"""
