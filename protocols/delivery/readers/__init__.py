"""Who reads which topics. Each member declares its readers in a signed table, and the others store it. Pure.

`rows`: the table. `own_rows`: when a member's rows begin and end. `directory`: what one node knows of all members.
`exchange` and `wire`: how neighbours keep each other up to date. `scope`: the part that a leaf holds.
Specification: docs/spec/delivery.md.
"""
