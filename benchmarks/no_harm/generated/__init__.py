"""Generated scripts with ordinary habits and state, under torchrun and under disttrain."""
