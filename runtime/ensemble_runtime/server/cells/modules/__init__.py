"""The cells that run a saved program's own torch modules. Each GPU has one `process` for all of them.

A module takes any tree of tensors, so its calls bypass the arena's typed rows, the gateway and the combiner. A worker's
`client` sends each call straight to that process over a `channel`, and gets one reply.

A call has no effect, so it may be sent again if the process dies. Only `process` may be imported without torch.
"""
