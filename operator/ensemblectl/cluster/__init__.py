"""Works with a cluster: `push` publishes an ensemble, `inspection` reads what runs, and `doctor` checks its nodes.

Everything here uses the user's own credentials, and writes none of them into a manifest or a log.

It may import `importing` and the layers below that.
"""
