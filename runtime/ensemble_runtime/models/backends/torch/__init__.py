"""The torch.export and TorchScript backends."""
