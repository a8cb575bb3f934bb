"""What users bring: published models, trees, photos, YOLO, nnU-Net and AutoGluon."""
