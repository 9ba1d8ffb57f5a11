"""The peers that a node blocks. The rules of rights and of sealing are in `dep2p.protocols.rights`."""
