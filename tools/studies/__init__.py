"""Long-running checks of the store's guarantees, fuzzers, and the search for planted bugs."""
