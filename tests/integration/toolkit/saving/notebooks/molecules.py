"""A torch_geometric network takes a `Batch`, which may have no edge, or more graphs than any record of the sample."""

import torch
from torch import nn
from torch_geometric.data import Batch, Data
from torch_geometric.nn import GCNConv, global_mean_pool

import ensemblectl
from support.saving import assert_serves


class Solubility(nn.Module):
    def __init__(self):
        super().__init__()
        self.elements = nn.Embedding(3, 8)
        self.convolution = GCNConv(8, 2)

    def forward(self, graphs):
        assert isinstance(graphs, Batch)
        atoms = self.convolution(self.elements(graphs.x), graphs.edge_index)
        return global_mean_pool(atoms, graphs.batch, graphs.num_graphs), atoms


def to_graph(chain):
    atoms = torch.arange(len(chain))
    bonds = torch.stack([atoms[:-1], atoms[1:]])
    elements = torch.tensor(list(map("CNO".index, chain)))
    return Data(x=elements, edge_index=torch.cat([bonds, bonds.flip(0)], 1), smiles=chain)


def to_batch(record):
    return Batch.from_data_list(list(map(to_graph, record["smiles"].split("."))))


def summarize(outputs, _):
    molecules, atoms = outputs["gcn"]
    return {"molecules": molecules, "atoms": atoms[:, 0]}


def predict(record):
    with torch.no_grad():
        return summarize({"gcn": network(to_batch(record))}, record)


torch.manual_seed(0)
network = Solubility().eval()
sample = [{"smiles": smiles} for smiles in ("CCO", "CCCCN")]
report = ensemblectl.save("solubility", {"gcn": (network, to_batch)}, summarize, data=sample, verify=False)
assert_serves(report.manifest, [{"smiles": smiles} for smiles in ("O", "NCCO.CC.N", "CO" * 200)], predict)
