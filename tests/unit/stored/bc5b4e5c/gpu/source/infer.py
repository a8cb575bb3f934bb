"""Two folds on a GPU. Release 0.10.0 has saved this project on the stub GPU, and has exported both."""

import torch
from torch import nn

device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
folds = []
for number in range(2):
    network = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 3))
    network.load_state_dict(torch.load(f"fold{number}.pth"))
    folds.append(network.to(device).eval())


@torch.no_grad()
def predict(record):
    rows = torch.tensor([record["x"]], device=device)
    return {"probabilities": torch.cat([fold(rows) for fold in folds]).softmax(-1).mean(0).tolist()}
