"""One package for each model library, with the transforms and members that run in a pod.

The core finds them through entry points, and imports none of them. Each may import the core, but no other integration.
"""
