"""Defines the RPCs of node.v1.FeedService, with which a standby follows its source."""

from __future__ import annotations

from node.v1 import mirror_feed_pb2 as pb
from quorumq.channel import Kind, method

_FEED = "/node.v1.FeedService/"

ATTACH = method(_FEED + "Attach", Kind.UNARY, pb.AttachRequest, pb.AttachResponse, repeatable=True)
READ_CATALOG = method(
    _FEED + "ReadCatalog",
    Kind.UNARY,
    pb.ReadCatalogRequest,
    pb.ReadCatalogResponse,
    repeatable=True,
)
DESCRIBE_FORKS = method(
    _FEED + "DescribeForks",
    Kind.UNARY,
    pb.DescribeForksRequest,
    pb.DescribeForksResponse,
    repeatable=True,
)
FOLLOW = method(_FEED + "Follow", Kind.BIDI_STREAM, pb.FollowRequest, pb.FollowResponse)
FORWARDED_FOLLOW = method(
    "/node.v1.Internal/Follow", Kind.BIDI_STREAM, pb.FollowRequest, pb.FollowResponse
)
