"""Selects a runtime image that can serve an ensemble, or builds and checks one.

1. `needs` reads what the ensemble requires, and `variants` compares that with the chart's images.
2. `packages` decides the versions of an own image, and `context` renders its build context. Neither uses the network.
3. `builder` builds it, and pushes it only after `check` has run `cli.image_check` inside it.

An image never contains models or samples, so a retrained ensemble keeps its image.
"""
