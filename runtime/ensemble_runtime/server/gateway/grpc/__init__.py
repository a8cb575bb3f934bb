"""The Open Inference Protocol over gRPC, served by grpcio.

grpcio costs throughput for tiny models, but protects against slow and hostile clients.
"""
