"""Commands that read and write keys and buckets."""
