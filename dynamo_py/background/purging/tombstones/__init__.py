"""The purge protocol, which removes a record once no node can have an older version of it.

On the collector:

    collector      takes batches of keys through the rounds, and counts the results
    rounds         the four rounds: their requests, and the meaning of the answers
    eligibility    decides from the first round which records to purge or trim, without I/O
    round_runner   sends a round to many nodes, and splits the batch if some are slow
    transcript     keeps the requests and answers of a batch for the assertions
    single_node    purges without rounds on a node that is the only member

On each participant:

    requests       handles the four rounds
    barrier        waits for running work, and for the messages that it has sent

`safety` asserts the conditions of docs/design/tombstones.md on both sides.
"""
