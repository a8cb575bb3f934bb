"""Works with a cluster: `push` publishes, `inspection` reads what runs, `upgrades` restarts it, and `doctor` checks.

Everything here uses the user's own credentials, and writes none of them into a manifest or a log.

It may import `importing` and the layers below that.
"""
