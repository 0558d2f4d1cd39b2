"""Helpers around `torch.distributed`: forming and leaving process groups, small collectives and device meshes."""
