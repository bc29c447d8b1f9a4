"""The requests that nodes send to each other, and their replies, with one module per topic."""
