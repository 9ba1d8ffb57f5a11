"""The structs and query parameters of each route. A route that is missing here is described without them."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from dep2p.control_api import calls, dashboard, gathers, governance, monitor, network, queues, replies, rights, spread
from dep2p.gossipsub.topic_types import OnFull, OnNoPeers
from dep2p.protocols.queues import admin
from dep2p.protocols.queues.operations import deferred, limits, moves, schedules, stats

JSON: Final = "application/json"
LINES: Final = "application/x-ndjson"
EVENTS: Final = "text/event-stream"
ITEMS: Final = "application/octet-stream"


@dataclass(frozen=True, slots=True)
class RouteTypes:
    """The types of one route."""

    replies: tuple[type[Struct], ...] = ()
    """The answer is one of these; of a feed, each line or event is."""
    call: type[Struct] | None = None
    query: Mapping[str, object] = field(default_factory=dict[str, object])
    """The type of each parameter; a name that ends in ! is required."""
    statuses: tuple[int, ...] = (200,)
    media_type: str = JSON
    uploads: tuple[str, ...] = ()
    """The media types of streamed bodies that it takes."""


def _get(reply: type[Struct], query: Mapping[str, object] | None = None) -> RouteTypes:
    return RouteTypes((reply,), None, query or {})


def _post(call: type[Struct], reply: type[Struct], status: int = 200) -> RouteTypes:
    return RouteTypes((reply,), call, statuses=(status,))


def _queue(call: type[Struct], reply: type[Struct], status: int = 200) -> RouteTypes:
    return RouteTypes((reply,), call, _BROKER, (status,))


def _feed(query: Mapping[str, object], *lines: type[Struct], call: type[Struct] | None = None) -> RouteTypes:
    return RouteTypes(lines, call, query, media_type=LINES)


_Flag = Literal["0", "1"]
_Whole = Annotated[int, Meta(ge=0)]
_Positive = Annotated[int, Meta(ge=1)]
_Query = dict[str, object]
_REALM: Final[_Query] = {"realm": str}
_NETWORK: Final[_Query] = {"realm": str, "public": _Flag}
_BROKER: Final[_Query] = {"realm": str, "peer": str}
_VIEW: Final[_Query] = {
    **monitor.MonitorQuery.__annotations__,
    "table": monitor.TableName,
    "realm": str,
    "history": _Flag,
}
_QUEUE: Final = "/v1/queues/{queue}"
_CHANNEL: Final = _QUEUE + "/channels/{channel}"

ROUTE_TYPES: Final[dict[str, RouteTypes]] = {
    # The daemon
    "GET /healthz": RouteTypes((replies.Health,), statuses=(200, 503)),
    "GET /readyz": RouteTypes((replies.Readiness,), statuses=(200, 503)),
    "GET /metrics": RouteTypes(media_type="text/plain"),
    "GET /v1/openapi.json": RouteTypes(),
    "GET /v1/status": _get(replies.DaemonStatus),
    "GET /v1/config": _get(replies.Configuration),
    "GET /v1/limits": _get(replies.LimitsSummary),
    "GET /v1/events": _feed({**_REALM, "types": str}, replies.EventLine),
    "POST /v1/drain": _post(calls.EmptyCall, replies.DrainState),
    "POST /v1/shutdown": _post(calls.EmptyCall, replies.ShutdownState, 202),
    "GET /v1/trace": _get(replies.TraceState),
    "POST /v1/trace/start": _post(calls.StartTrace, replies.TraceState, 201),
    "POST /v1/trace/stop": _post(calls.EmptyCall, replies.TraceState),
    "GET /v1/blocks": _get(rights.BlockedPeers),
    "POST /v1/blocks": _post(rights.BlockPeer, rights.BlockedPeer),
    "DELETE /v1/blocks/{peer}": _get(rights.PeerUnblocked),
    "GET /v1/tokens": _get(rights.TokenList),
    "POST /v1/tokens": _post(rights.CreateToken, rights.CreatedToken, 201),
    "DELETE /v1/tokens/{name}": _get(rights.TokenSummary),
    # The monitor
    "GET /v1/monitor": _get(monitor.MonitorView, _VIEW),
    "GET /v1/monitor/events": RouteTypes((monitor.MonitorView,), query=_VIEW, media_type=EVENTS),
    "GET /v1/monitor/messages/{message}/spread": _get(spread.MessageSpread, _REALM),
    "GET /v1/monitor/topics/{topic}/samples": RouteTypes((monitor.TopicSample,), query=_NETWORK, media_type=EVENTS),
    "POST /v1/dashboard/logins": _post(dashboard.OpenDashboard, dashboard.DashboardLink, 201),
    "DELETE /v1/dashboard/logins": _get(dashboard.DashboardClosed),
    # Peers and realms
    "GET /v1/peers": _get(replies.PeerList),
    "POST /v1/peers": _post(calls.ConnectPeer, replies.ConnectedPeer),
    "DELETE /v1/peers/{peer}": _get(replies.PeerDisconnection),
    "POST /v1/peers/{peer}/ping": _post(calls.PingPeer, replies.PingTimes),
    "POST /v1/netcheck": _post(calls.CheckNetwork, network.NetworkReport),
    "GET /v1/realms": _get(replies.RealmList),
    "POST /v1/realms": RouteTypes((replies.RealmSummary,), calls.JoinRealm, statuses=(200, 201)),
    "DELETE /v1/realms/{realm}": _get(replies.RealmLeft),
    "GET /v1/realms/{realm}/members": _get(replies.MemberList),
    "POST /v1/realms/{realm}/invite": _post(calls.InviteToRealm, replies.InviteReply),
    "GET /v1/realms/{realm}/ledger": _get(governance.LedgerReport),
    "DELETE /v1/realms/{realm}/invites/{invite}": _get(governance.LedgerReport),
    "POST /v1/realms/{realm}/removals": _post(governance.RemoveMember, governance.LedgerReport),
    "POST /v1/realms/{realm}/epochs": _post(governance.RotateRealm, governance.LedgerReport),
    "POST /v1/realms/{realm}/certificates": _post(governance.AdmitMember, governance.LedgerReport),
    "POST /v1/realms/{realm}/invites": _post(governance.CreateInvite, replies.InviteReply),
    "POST /v1/realms/{realm}/proposals": _post(governance.ProposeAuthority, governance.ProposalReply),
    "POST /v1/realms/{realm}/authority": _post(governance.ReplaceAuthority, governance.LedgerReport),
    "GET /v1/fields": _get(replies.MemberFields, _REALM),
    "POST /v1/fields": _post(calls.SetFields, replies.MemberFields),
    # Requests, notifies and services
    "POST /v1/requests": RouteTypes((replies.RequestReply, replies.BroadcastReply), calls.RequestMember),
    "POST /v1/notifies": RouteTypes(
        (replies.AcceptedReply, replies.BroadcastReply), calls.MessageMember, statuses=(202,)
    ),
    "GET /v1/notifies": _feed({**_REALM, "name!": str, "rate_per_s": float, "confirm": _Flag}, replies.NotifyLine),
    "POST /v1/notifies/{id}": _post(calls.ConfirmNotify, replies.AcceptedReply, 202),
    "POST /v1/replies": _feed({}, replies.RequestLine, call=calls.ServeRequests),
    "POST /v1/replies/{id}": _post(calls.GiveReply, replies.AcceptedReply, 202),
    "GET /v1/services": _get(replies.ServiceList, _REALM),
    "GET /v1/services/{name}": _get(replies.ServiceAnswers, _REALM),
    "POST /v1/services/{name}/requests": _post(calls.RequestAny, replies.RequestReply),
    # Reliable messages
    "POST /v1/deliveries": _post(calls.SendReliably, replies.DeliveryReceipt, 202),
    "GET /v1/deliveries": _feed(_REALM, replies.DeliveryLine),
    "GET /v1/deliveries/{id}": _get(replies.DeliveryReceipt, {"wait_s": float}),
    "GET /v1/outbox": _get(replies.OutboxList, {**_REALM, "failed": _Flag}),
    "POST /v1/outbox/flush": _post(calls.FlushOutbox, replies.OutboxLeft),
    "POST /v1/outbox/drop": _post(calls.DropFromOutbox, replies.OutboxDropped),
    "POST /v1/outbox/replay": _post(calls.ReplayLost, replies.OutboxReplayed),
    # Streams
    "POST /v1/streams": _post(calls.OpenStreamCall, replies.StreamOpenedReply, 201),
    "GET /v1/streams": _feed({**_REALM, "accept!": str}, replies.StreamLine),
    "POST /v1/streams/{id}/items": RouteTypes((replies.StreamItems,), query={"eof": _Flag}, uploads=(ITEMS,)),
    "GET /v1/streams/{id}/items": RouteTypes(media_type=ITEMS),
    "DELETE /v1/streams/{id}": _get(replies.StreamClosed),
    # Sessions; with ?serve=NAME their list becomes a feed, which OpenAPI cannot say of one operation
    "GET /v1/sessions": _get(replies.SessionList),
    "POST /v1/sessions": _post(calls.OpenSessionCall, replies.SessionOpened, 201),
    "POST /v1/sessions/pushes": _post(calls.PushToSessions, replies.PushedToSessions, 202),
    "POST /v1/sessions/{id}/take": _post(calls.TakePushes, replies.TakenPushes),
    "POST /v1/sessions/{id}/requests": _post(calls.AskSession, replies.PayloadReply),
    "POST /v1/sessions/{id}/pushes": _post(calls.PushToSession, replies.PushReply, 202),
    "POST /v1/sessions/{id}/responses": _post(calls.RespondInSession, replies.ResponseReply),
    "POST /v1/sessions/{id}/end": _post(calls.EndSession, replies.SessionEnded),
    "DELETE /v1/sessions/{id}": _get(replies.SessionTokenReply, {"keep": _Flag}),
    # Topics
    "GET /v1/topics": _get(replies.TopicList),
    "GET /v1/topics/{topic}": _get(replies.TopicPeers, _NETWORK),
    "GET /v1/topics/{topic}/handle": _feed({**_NETWORK, "handle!": str}, replies.TopicJoined),
    "GET /v1/topics/{topic}/messages": _feed(
        {**_NETWORK, "buffer": _Positive, "buffer_bytes": _Positive, "on_full": OnFull, "group": str, "handle": str},
        replies.TopicLine,
        replies.TopicsNotJoinedLine,
    ),
    "POST /v1/topics/{topic}/messages": RouteTypes(
        (replies.PublishReply, replies.ReliablePublishReply, replies.PublishManyReply),
        calls.PublishCall,
        {**_NETWORK, "on_no_peers": OnNoPeers, "headers": str},
        (202,),
        uploads=(ITEMS, LINES),
    ),
    "POST /v1/topics/{topic}/gathers": _feed(
        {}, gathers.GatherAskedLine, gathers.GatherAnswerLine, gathers.GatherResultLine, call=gathers.GatherCall
    ),
    "POST /v1/answers": _post(gathers.AnswerCall, gathers.AnswerOutcomeReply),
    # Queues
    "GET /v1/queues": _get(admin.QueueList, _BROKER),
    "POST /v1/queues": _queue(admin.CreateQueue, admin.QueueInfo, 201),
    f"GET {_QUEUE}": _get(admin.QueueInfo, _BROKER),
    f"DELETE {_QUEUE}": _get(admin.QueueDeleted, {**_BROKER, "force": Literal["false", "true"]}),
    f"POST {_QUEUE}/pause": _queue(admin.PauseQueue, admin.Done),
    f"POST {_QUEUE}/resume": _queue(admin.ResumeQueue, admin.Done),
    f"POST {_QUEUE}/empty": _queue(admin.EmptyQueue, admin.MessageCount),
    f"POST {_QUEUE}/messages": RouteTypes(
        (queues.PublishedMessage, queues.QueuedMany),
        queues.NewQueueMessage,
        {**_BROKER, "key": str, "tags": str, "priority": _Whole, "delay_s": float},
        (200, 201),
        uploads=(ITEMS,),
    ),
    f"POST {_QUEUE}/batches": _queue(queues.NewQueueMessages, queues.PublishedMessages, 201),
    f"POST {_QUEUE}/publishes": replace(_queue(queues.NewQueueBatch, queues.PublishedBatch, 201), uploads=(ITEMS,)),
    f"POST {_QUEUE}/destinations": _queue(queues.FindDestinations, queues.QueueDestinations),
    f"GET {_QUEUE}/messages": _get(admin.MessageList, {**_BROKER, "channel": str, "count": _Positive}),
    f"GET {_QUEUE}/export": _feed(_BROKER, admin.MessageInfo),
    f"POST {_QUEUE}/expand": _queue(admin.ExpandQueue, admin.QueueExpanded),
    f"GET {_QUEUE}/route": _get(admin.QueueRoute, _BROKER),
    f"POST {_QUEUE}/move": _queue(moves.MovePartition, admin.QueueRoute),
    f"GET {_QUEUE}/stats": _get(stats.QueueStats, _BROKER),
    f"POST {_QUEUE}/limits": _queue(limits.LimitQueue, admin.Done),
    f"GET {_QUEUE}/deferred": _get(admin.ExportPage, {**_BROKER, "channel": str, "after": str, "count": _Positive}),
    f"POST {_QUEUE}/deferred/cancel": _queue(deferred.CancelDeferred, admin.MessageCount),
    f"POST {_QUEUE}/deferred/reschedule": _queue(deferred.RescheduleDeferred, admin.MessageCount),
    f"GET {_QUEUE}/schedules": _get(schedules.ScheduleList, _BROKER),
    f"POST {_QUEUE}/schedules/{{schedule}}": _queue(schedules.SetSchedule, schedules.ScheduleInfo),
    f"DELETE {_QUEUE}/schedules/{{schedule}}": _get(admin.Done, _BROKER),
    f"POST {_QUEUE}/browse": _queue(admin.BrowseMessages, admin.ExportPage),
    f"POST {_QUEUE}/retention": _queue(admin.SetRetention, admin.Done),
    f"POST {_CHANNEL}/seek": _queue(admin.SeekChannel, admin.MessageCount),
    f"POST {_CHANNEL}/limits": _queue(limits.LimitChannel, admin.Done),
    f"POST {_CHANNEL}": _queue(admin.CreateChannel, admin.Done),
    f"DELETE {_CHANNEL}": _get(admin.Done, _BROKER),
    f"POST {_CHANNEL}/consume": _feed(
        {
            **_BROKER,
            "max_in_flight": _Positive,
            "bytes_max": _Positive,
            "count": _Whole,
            "filter": str,
            "from_start": _Flag,
            "exclusive": _Flag,
            "losses": _Flag,
            "receipts": _Flag,
        },
        queues.ConsumerOpened,
        queues.DeliveredMessage,
        queues.ConsumerLoss,
    ),
    f"GET {_CHANNEL}/consumers": _get(admin.ChannelConsumers, _BROKER),
    f"GET {_CHANNEL}/locks": _get(admin.ChannelLocks, _BROKER),
    f"POST {_CHANNEL}/receive": _queue(admin.ReceiveMessages, admin.ReceivedMessages),
    f"POST {_CHANNEL}/ack": _queue(admin.AckMessages, admin.RefusedHandles),
    f"POST {_CHANNEL}/invisible": _queue(admin.ChangeInvisible, admin.InvisibleTime),
    f"GET {_CHANNEL}/dead-letters": _get(admin.DeadLetterPage, {**_BROKER, "after": _Whole, "count": _Positive}),
    f"POST {_CHANNEL}/dead-letters/replay": _queue(admin.ReplayDeadLetters, admin.MessageCount),
    f"POST {_CHANNEL}/dead-letters/delete": _queue(admin.DeleteDeadLetters, admin.MessageCount),
    "POST /v1/queue-consumers/{consumer}/results": _post(queues.SettleMessages, queues.SettledMessages),
}
