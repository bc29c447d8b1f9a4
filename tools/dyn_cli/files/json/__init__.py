"""Reads JSON files, including the exports of MongoDB and DynamoDB."""
