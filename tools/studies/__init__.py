"""Long-running checks of the store's guarantees, and the search for planted bugs."""
