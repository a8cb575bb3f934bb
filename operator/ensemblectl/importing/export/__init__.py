"""`ensemblectl export`: converts checkpoints, Keras files and Hugging Face models to ONNX."""
