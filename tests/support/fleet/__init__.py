"""A simulated GPU fleet around the real reconciler, scheduler and autoscaler, on an injected clock.

It knows only the operator's objects and polls, so it also runs with the source of the previous release.
"""
