"""The `lock` command, which runs a command under a lock so that no two such jobs overlap.

Three processes take part:

    dyn-cli      holds and renews the lock (`command`), and relays signals and expiry times (`job`)
      guard      ends the job before the lease expires, even if dyn-cli is stopped or killed
        COMMAND  the user's command; "the job" means this process and all its descendants
"""
