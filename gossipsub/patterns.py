"""The released path of `dep2p.base.topic_patterns`."""

from dep2p.base.topic_patterns import TOKENS_MAX as TOKENS_MAX
from dep2p.base.topic_patterns import PatternSet as PatternSet
from dep2p.base.topic_patterns import has_wildcard as has_wildcard
from dep2p.base.topic_patterns import includes as includes
from dep2p.base.topic_patterns import matcher as matcher
from dep2p.base.topic_patterns import matches as matches
from dep2p.base.topic_patterns import pattern_tokens as pattern_tokens
