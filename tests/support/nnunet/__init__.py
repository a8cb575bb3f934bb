"""Result folders that nnU-Net itself planned and briefly trained on synthetic volumes."""
