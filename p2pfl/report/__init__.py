"""The report on a sealed model, for readers who know no machine learning.

    saved model -> verification, sites -> pooling -> content (also the JSON) -> wording -> page

It is a pure function of the model's file. All that it says of a site stands in that site's receipt.
`products/tables/report` has what it says only of a table's model, or of one from secure sums.
"""
