"""Saves and verifies a pipeline of transformers, and a member that cannot run without a GPU."""

import numpy as np
import torch
import transformers

import ensemblectl

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "fine", "dull", "essay"]
tokenizer = transformers.BertTokenizer(vocab={word: index for index, word in enumerate(WORDS)}, model_max_length=8)
config = transformers.BertConfig(
    vocab_size=len(WORDS), hidden_size=8, num_hidden_layers=1, num_attention_heads=1, intermediate_size=8
)
network = transformers.BertForSequenceClassification(config).eval()
grade = transformers.pipeline("text-classification", model=network, tokenizer=tokenizer)
assert grade.device.type == "cuda"


def read_score(record):
    return np.float32([[grade(record["text"], truncation=True)[0]["score"]]])


def double(rows):
    doubled = 2 * torch.from_numpy(rows).cuda()
    torch.cuda.current_stream().synchronize()
    return doubled.cpu().numpy()


report = ensemblectl.save("saved", {"stream": (double, read_score)}, data=[{"text": "fine essay"}, {"text": "dull"}])
assert [warning for warning in report.warnings if warning.startswith("stream: it calls CUDA")], report
assert "verified on: GPU" in str(report), report
